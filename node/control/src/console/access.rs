//! Decides which requests may read the console's data, and builds the URL that `pontoon console` prints.
//!
//! A valid token always admits a request. Without one, the server must listen on loopback, and the `Host` header must
//! name loopback too: a foreign page can make its own name resolve to 127.0.0.1 (DNS rebinding), but it cannot change
//! the header.

use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};

use axum::http::uri::Authority;
use axum::http::{HeaderMap, header};
use crypto::Secret;
use crypto::prf::Prf;
use node_api as api;
use node_api::error::{UserError, describe_io_error};
use tokio::io::AsyncReadExt as _;

use crate::{Backend, ControlResult, Handle, call};

/// Bounds on the number of characters of a token in a file.
const TOKEN_LEN_MIN: usize = 20;
const TOKEN_LEN_MAX: usize = 256;
/// Random bytes in the cluster's own token.
const DERIVED_LEN: usize = 16;

/// The access rule of one listener.
#[derive(Clone, Debug)]
pub struct Access {
    pub on_loopback: bool,
    /// Holds a token that replaces the cluster's own. It is read for each request, so a change needs no restart.
    pub token_file: Option<PathBuf>,
}

impl Access {
    pub fn new(listen: SocketAddr, token_file: Option<PathBuf>) -> Access {
        Access { on_loopback: listen.ip().is_loopback(), token_file }
    }

    /// Returns whether a request with these headers needs no token.
    pub fn is_open(&self, headers: &HeaderMap) -> bool {
        let host = headers.get(header::HOST).and_then(|host| host.to_str().ok());
        !self.requires_token() && host.is_some_and(is_loopback_host)
    }

    /// Returns whether the request may read the data. Fails if the token file is unusable.
    pub async fn admits(&self, headers: &HeaderMap, cluster_key: &Secret) -> ControlResult<bool> {
        if self.is_open(headers) {
            return Ok(true);
        }
        let Some(offered) = crate::https::bearer(headers) else { return Ok(false) };
        // `Secret` compares in constant time.
        Ok(Secret::from_slice(offered.as_bytes()) == self.token(cluster_key).await?)
    }

    fn requires_token(&self) -> bool {
        !self.on_loopback || self.token_file.is_some()
    }

    async fn token(&self, cluster_key: &Secret) -> ControlResult<Secret> {
        if let Some(path) = &self.token_file {
            return read_token(path).await;
        }
        let derived = Prf::HmacSha256.prf(cluster_key.as_bytes(), &[b"pontoon console token"]);
        Ok(Secret::from(hex::encode(&derived.as_bytes()[..DERIVED_LEN]).into_bytes()))
    }
}

impl<B: Backend> Handle<call::Console> for B {
    async fn handle(&self, _: call::Console) -> ControlResult<api::ConsoleLink> {
        link(self).await
    }
}

/// Returns the URL and the token of this node's console.
pub async fn link(backend: &dyn Backend) -> ControlResult<api::ConsoleLink> {
    let settings = backend.console_settings();
    let mut address = settings.listen.ok_or_else(|| {
        UserError::failed("this node has no console")
            .why("its node.toml has http = \"off\"")
            .hint("set http = \"127.0.0.1:9477\" under [control], and restart the node")
            .hint("or open the address of `api` in a browser, and enter an API token")
    })?;
    let access = Access::new(address, settings.token_file);
    let token =
        String::from_utf8_lossy(access.token(&backend.fingerprint_key()).await?.as_bytes()).into_owned();
    if address.ip().is_unspecified() {
        address.set_ip(settings.advertise);
    }
    // A browser does not send the fragment, so the token appears in no request line and in no proxy's log.
    let fragment = if access.requires_token() { format!("#token={token}") } else { String::new() };
    Ok(api::ConsoleLink {
        node: settings.node,
        url: format!("http://{address}/console/{fragment}"),
        token,
        token_required: access.requires_token(),
        token_file: access.token_file.map(|path| path.display().to_string()),
    })
}

fn is_loopback_host(host: &str) -> bool {
    let Ok(authority) = host.parse::<Authority>() else { return false };
    let name = authority.host().trim_matches(['[', ']']);
    name.eq_ignore_ascii_case("localhost") || name.parse().is_ok_and(|address: IpAddr| address.is_loopback())
}

async fn read_token(path: &Path) -> ControlResult<Secret> {
    let unusable = |why: String| {
        UserError::failed(format!("cannot use the console's token file {}", path.display()))
            .why(why)
            .hint(format!("(umask 077; openssl rand -hex 16 > {})", path.display()))
    };
    let mut content = Vec::new();
    let read = async {
        let file = tokio::fs::File::open(path).await?;
        file.take(2 * TOKEN_LEN_MAX as u64).read_to_end(&mut content).await
    };
    read.await.map_err(|error| unusable(describe_io_error(&error)))?;
    let content = Secret::from(content);
    let token = content.as_bytes().trim_ascii_end();
    // These characters need no escaping in a URL or a header.
    let is_plain = token.iter().all(|c| c.is_ascii_alphanumeric() || b"-._~+/=".contains(c));
    if !is_plain || !(TOKEN_LEN_MIN..=TOKEN_LEN_MAX).contains(&token.len()) {
        return Err(unusable(format!(
            "a token is one line of {TOKEN_LEN_MIN} to {TOKEN_LEN_MAX} letters, digits or characters of -._~+/="
        )));
    }
    Ok(Secret::from_slice(token))
}
