//! `pontoon api ca`, and the choice of the certificate for a connection to the HTTPS API.

use std::net::IpAddr;
use std::sync::Arc;

use crypto::container::pem;
use node_api::admin::ApiCa;
use node_api::error::UserError;
use node_control::{ControlResult, Handle, call};
use tokio_rustls::rustls::ServerConfig;

use crate::api_certificate::{files, no_state, read};
use crate::daemon::Daemon;

impl Handle<call::ApiCa> for Daemon {
    async fn handle(&self, _: call::ApiCa) -> ControlResult<ApiCa> {
        let der = match files(&self.config) {
            Some([chain, _]) => {
                let ca = read(chain).await?.certificates.pop().filter(|last| last.is_ca);
                let missing =
                    || UserError::not_found("this node has an api_cert, and that file contains no CA");
                ca.ok_or_else(missing)?.as_der().to_vec()
            }
            None => self.member()?.state().cluster().ok_or_else(no_state)?.ca.certificate.clone(),
        };
        Ok(ApiCa { pem: String::from_utf8_lossy(pem("CERTIFICATE", &der).as_bytes()).into_owned() })
    }
}

impl Daemon {
    /// Returns the TLS configuration for a connection to the address `local`.
    pub(super) async fn api_tls_config(&self, local: IpAddr) -> ControlResult<Arc<ServerConfig>> {
        if files(&self.config).is_some() {
            return self.api_certificates.loaded().await;
        }
        let state = self.member()?.state();
        self.api_certificates.issue(&self.config, &state, self.clock.certificate_time(), local).await
    }
}
