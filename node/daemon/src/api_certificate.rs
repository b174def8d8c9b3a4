//! The certificate of the HTTPS API: from `api_cert` and `api_key`, or else issued by the cluster's current CA.

use std::collections::HashMap;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use crypto::Secret;
use crypto::certificate::without_replaced;
use crypto::container::{Contents, put_leaf_first};
use ipsec::types::Millis;
use node_api::error::UserError;
use node_config::NodeConfig;
use node_config::crl_cache::local_time_s;
use node_config::expiry::Expiry;
use node_control::ControlResult;
use node_observe::{HealthCode, Observe};
use node_pki::record::format_time;
use raft::state::State;
use tokio::sync::{Mutex, Notify};
use tokio_rustls::rustls::ServerConfig;
use tokio_rustls::rustls::pki_types::pem::PemObject as _;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio_rustls::rustls::version::TLS13;

const RELOAD_INTERVAL: Duration = Duration::from_secs(5);
/// The longest delay of the daemon's start by a pipe or a network file system.
const READ_TIMEOUT: Duration = Duration::from_secs(3);
const SLOW: &str = "reading api_cert and api_key does not end";
const FILE_LEN_MAX: usize = 1 << 20;
/// A new certificate is issued in each period, and is valid from the previous period to the next.
const PERIOD_S: u64 = 90 * 86_400;
/// Number of local addresses whose certificates are kept. A browser's exception holds for one certificate.
const ADDRESSES_MAX: usize = 64;

#[derive(Default)]
pub struct ApiCertificates {
    loaded: Mutex<Option<Arc<ServerConfig>>>,
    issued: Mutex<Issued>,
    tried: Notify,
}

#[derive(Default)]
struct Issued {
    ca: Vec<u8>,
    period: u64,
    by_address: HashMap<IpAddr, Arc<ServerConfig>>,
}

impl ApiCertificates {
    /// Returns the TLS configuration with `api_cert` and `api_key`. Fails only if they have never been usable.
    pub async fn loaded(&self) -> ControlResult<Arc<ServerConfig>> {
        self.loaded.lock().await.clone().ok_or_else(|| UserError::failed("api_cert has never been usable"))
    }

    /// Reads the files. If they are unusable, it raises a health code and keeps the previous certificate.
    async fn reload(&self, files: &[PathBuf; 2], observe: &Observe) {
        let mut read = std::pin::pin!(read_config(files));
        let result = match tokio::time::timeout(READ_TIMEOUT, &mut read).await {
            Ok(result) => result,
            Err(_) => {
                observe.raise(HealthCode::ApiCertificate, SLOW.to_owned());
                self.tried.notify_one();
                // A further attempt would block a further thread.
                read.await
            }
        };
        match result {
            Ok((config, expiry)) => {
                *self.loaded.lock().await = Some(config);
                let text = expiry.map(describe_expiry);
                observe.check(HealthCode::ApiCertificate, text.is_some(), || text.unwrap_or_default());
            }
            Err(error) => observe.raise(HealthCode::ApiCertificate, describe(error)),
        }
    }

    /// Follows the files. Runs until dropped.
    pub async fn watch(&self, files: &[PathBuf; 2], observe: &Observe) {
        loop {
            self.reload(files, observe).await;
            self.tried.notify_one();
            tokio::time::sleep(RELOAD_INTERVAL).await;
        }
    }

    /// Waits until `watch` has read the files once, for at most `READ_TIMEOUT`.
    pub async fn first_attempt(&self) {
        self.tried.notified().await;
    }

    /// Returns the TLS configuration with a certificate of the cluster's CA for the address `local`.
    pub async fn issue(
        &self,
        node: &NodeConfig,
        state: &State,
        utc: Millis,
        local: IpAddr,
    ) -> ControlResult<Arc<ServerConfig>> {
        let mut issued = self.issued.lock().await;
        let (cluster, period) = (state.cluster().ok_or_else(no_state)?, utc.0 / 1_000 / PERIOD_S);
        if issued.ca != cluster.ca.certificate
            || issued.period != period
            || issued.by_address.len() > ADDRESSES_MAX
        {
            *issued = Issued { ca: cluster.ca.certificate.clone(), period, by_address: HashMap::new() };
        }
        if let Some(config) = issued.by_address.get(&local) {
            return Ok(config.clone());
        }
        let mut names = vec![node.name.clone(), local.to_string()];
        names.extend(node.api.iter().flat_map(|api| api.names.clone()));
        let valid_s = period.saturating_sub(1) * PERIOD_S..(period + 2) * PERIOD_S;
        let (certificate, key) = raft::pki::issue_for_https(cluster.id, &cluster.ca, names, valid_s)
            .map_err(|error| UserError::failed("cannot issue the API's certificate").why(error))?;
        let config = server_config(vec![certificate], key)?;
        issued.by_address.insert(local, config.clone());
        Ok(config)
    }
}

/// Returns `api_cert` and `api_key`, if they are configured.
pub fn files(node: &NodeConfig) -> Option<&[PathBuf; 2]> {
    node.api.as_ref()?.files.as_ref()
}

/// Returns why `api_cert` and `api_key` are unusable, for `check` and `doctor`.
pub fn problem(node: &NodeConfig) -> Option<String> {
    let files = files(node)?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().ok()?;
    let result = runtime.block_on(async { tokio::time::timeout(READ_TIMEOUT, read_config(files)).await });
    let Ok(result) = result else { return Some(SLOW.to_owned()) };
    match result {
        Ok((_, expiry)) => expiry.filter(|it| !it.is_valid).map(describe_expiry),
        Err(error) => Some(describe(error)),
    }
}

fn describe_expiry(expiry: Expiry) -> String {
    format!("api_cert: {}", expiry.text)
}

fn describe(UserError { what, why, .. }: UserError) -> String {
    format!("{what}: {}", why.as_deref().unwrap_or("see node.toml"))
}

pub fn no_state() -> UserError {
    UserError::failed("this node has not received the cluster state yet")
}

/// Also returns a certificate that is not valid or expires soon. It is still served, because a client may pin it.
async fn read_config([chain, key]: &[PathBuf; 2]) -> ControlResult<(Arc<ServerConfig>, Option<Expiry>)> {
    let certificates = read(chain).await?.certificates;
    let now_s = local_time_s();
    let expiries = without_replaced(&certificates, &[], now_s).map(|it| Expiry::of(it, now_s, format_time));
    let expiry = expiries.flatten().min_by_key(|it| it.is_valid);
    let chain = without_replaced(&certificates, &[], now_s).map(|it| it.as_der().to_vec().into()).collect();
    let der = read(key).await?.key.and_then(|pem| PrivateKeyDer::from_pem_slice(pem.as_bytes()).ok());
    let der = der.ok_or_else(|| UserError::usage(format!("{} contains no key", key.display())))?;
    Ok((server_config(chain, der)?, expiry))
}

pub async fn read(path: &std::path::Path) -> ControlResult<Contents> {
    let unusable =
        |why: String| UserError::usage(format!("cannot use {} for the API", path.display())).why(why);
    // A blocking task that never ends would keep the process from exiting.
    let (owned, (done, result)) = (path.to_owned(), tokio::sync::oneshot::channel());
    let read = move || _ = done.send(node_config::read_bounded(&owned, FILE_LEN_MAX));
    std::thread::Builder::new()
        .name("api-cert".into())
        .spawn(read)
        .map_err(|error| unusable(error.to_string()))?;
    let bytes = result.await.map_err(|error| unusable(error.to_string()))?.map_err(unusable)?;
    let mut contents =
        Contents::open(Secret::from(bytes).as_bytes(), None).map_err(|it| unusable(it.to_string()))?;
    put_leaf_first(&mut contents.certificates);
    Ok(contents)
}

fn server_config(
    chain: Vec<CertificateDer<'static>>,
    key: PrivateKeyDer<'static>,
) -> ControlResult<Arc<ServerConfig>> {
    ServerConfig::builder_with_provider(raft::pki::provider())
        .with_protocol_versions(&[&TLS13])
        .and_then(|builder| builder.with_no_client_auth().with_single_cert(chain, key))
        .map(Arc::new)
        .map_err(|error| {
            UserError::usage("api_cert and api_key are not a certificate and its key").why(error)
        })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ca::{Ca, Key};

    #[tokio::test]
    async fn expiring_certificate_is_served_and_reported() {
        let dir = tempfile::tempdir().unwrap();
        let files = ["api.pem", "api.key"].map(|name| dir.path().join(name));
        let epoch = rcgen::date_time_ymd(1970, 1, 1);
        for (days, expected) in [(-1, Some("expired on")), (3, Some("expires on")), (30, None)] {
            let issued = Ca::root("corp").issue_with("api", &["api.example.org"], Key::P256, |params| {
                params.not_before = rcgen::date_time_ymd(2020, 1, 1);
                params.not_after = epoch + Duration::from_secs((local_time_s() + days * 86_400) as u64);
            });
            std::fs::write(&files[0], issued.certificate).unwrap();
            std::fs::write(&files[1], issued.key).unwrap();
            let text = read_config(&files).await.unwrap().1.map(describe_expiry);
            assert_eq!(text.is_some(), expected.is_some(), "{days}");
            assert!(text.zip(expected).is_none_or(|(text, verb)| text.contains(verb)), "{days}");
        }
    }
}
