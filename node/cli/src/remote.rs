//! The global options with which a command uses a node's HTTPS API in place of the control socket.

use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

use clap::Args;
use crypto::Secret;
use node_api::error::UserError;
use node_config::system_cas::{self, BUNDLE_LEN_MAX};
use node_config::{decode_text, read_bounded};
use node_control::https::Remote;

const TOKEN_LEN_MAX: usize = 1 << 10;

#[derive(Clone, Debug, Args)]
pub struct RemoteArgs {
    /// Use a node's HTTPS API in place of the socket [env: PONTOON_API]
    #[arg(long, global = true, env = "PONTOON_API", hide_env = true, value_name = "URL")]
    pub api: Option<String>,
    /// File with the token for --api [env: PONTOON_API_TOKEN_FILE]
    #[arg(long, global = true, env = "PONTOON_API_TOKEN_FILE", hide_env = true, value_name = "FILE")]
    api_token_file: Option<PathBuf>,
    /// File with the output of `pontoon api ca` [env: PONTOON_API_CA] [default: the system's CAs]
    #[arg(long, global = true, env = "PONTOON_API_CA", hide_env = true, value_name = "FILE")]
    api_ca: Option<PathBuf>,
    /// The files are read once, because they may be pipes.
    #[arg(skip)]
    opened: OnceLock<Result<Arc<Remote>, UserError>>,
}

impl RemoteArgs {
    /// Returns `None` without `--api`.
    pub fn open(&self) -> Result<Option<Arc<Remote>>, UserError> {
        self.api.as_ref().map(|url| self.opened.get_or_init(|| self.read(url)).clone()).transpose()
    }

    fn read(&self, url: &str) -> Result<Arc<Remote>, UserError> {
        let token_file = self.api_token_file.as_ref().ok_or_else(|| {
            UserError::usage("--api needs --api-token-file")
                .hint("pontoon api token create NAME --role ROLE   (on a node)")
        })?;
        let text = decode_text(read(token_file, TOKEN_LEN_MAX)?.as_bytes());
        let token = text.trim_start_matches('\u{feff}').trim();
        if token.is_empty() || !token.bytes().all(|byte| byte.is_ascii_graphic()) {
            return Err(UserError::usage(format!(
                "{} must contain one token and nothing else",
                token_file.display()
            )));
        }
        let system = system_cas::bundle();
        let ca = self.api_ca.as_deref().or(system).ok_or_else(|| UserError::usage("--api needs --api-ca"))?;
        Remote::new(url, &Secret::from_slice(token.as_bytes()), read(ca, BUNDLE_LEN_MAX)?.as_bytes())
            .map(Arc::new)
    }
}

fn read(path: &Path, limit: usize) -> Result<Secret, UserError> {
    let unreadable = |why| UserError::usage(format!("cannot read {}", path.display())).why(why);
    read_bounded(path, limit).map(Secret::from).map_err(unreadable)
}
