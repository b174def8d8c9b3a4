//! The CLI's side of the HTTPS API: one connection for each call.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use axum::body::{Body, Bytes};
use axum::http::{HeaderValue, Request, StatusCode, Uri, header};
use crypto::Secret;
use crypto::container::Contents;
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use node_api::error::{Exit, UserError, describe_io_error};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::{ClientConfig, RootCertStore};
use tokio::net::TcpStream;
use tokio::time::{Instant, timeout_at};
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use super::DOCUMENT_START;
use crate::client::timeout_error;
use crate::wire::{REPLY_LEN_MAX, VERSION};
use crate::{Call, ControlResult};

/// A node's HTTPS API, with the credentials for it.
#[derive(Debug)]
pub struct Remote {
    authority: String,
    host: ServerName<'static>,
    port: u16,
    /// The path under which a reverse proxy offers the API.
    prefix: String,
    authorization: HeaderValue,
    tls: Arc<ClientConfig>,
}

impl Remote {
    /// `authorities` is the content of a file with the trusted CAs. Fails with `Usage` if an argument is invalid.
    pub fn new(url: &str, token: &Secret, authorities: &[u8]) -> ControlResult<Remote> {
        let bad_url = || UserError::usage("--api is not a URL of the form https://HOST:PORT");
        let uri =
            url.parse::<Uri>().ok().filter(|uri| uri.scheme_str() == Some("https") && uri.query().is_none());
        let uri = uri.ok_or_else(bad_url)?;
        let authority = uri.authority().filter(|it| !it.as_str().contains('@')).ok_or_else(bad_url)?;
        let port = if authority.as_str() == authority.host() { Some(443) } else { authority.port_u16() };
        let host = ServerName::try_from(authority.host().trim_matches(['[', ']']).to_owned());
        let mut authorization = HeaderValue::from_bytes(&[b"Bearer ", token.as_bytes()].concat())
            .map_err(|_| UserError::usage("--api-token-file contains no token"))?;
        authorization.set_sensitive(true);
        Ok(Remote {
            authority: authority.to_string(),
            host: host.map_err(|_| bad_url())?,
            port: port.ok_or_else(bad_url)?,
            prefix: uri.path().trim_end_matches('/').trim_end_matches("/v1").to_owned(),
            authorization,
            tls: client_config(authorities)?,
        })
    }

    /// Makes a call, and returns a successful reply in the form that it has on the control socket.
    pub(crate) fn call(&self, call: &Call, limit: Duration) -> ControlResult<Vec<u8>> {
        let failed = |error| UserError::failed("cannot prepare the request").why(error);
        let request = self.request(call).map_err(failed)?;
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(failed)?;
        let result = runtime.block_on(async {
            let deadline = Instant::now() + limit;
            let stream = timeout_at(deadline, self.connect()).await.unwrap_or_else(|late| Err(late.into()));
            let stream = stream.map_err(|error| self.unreachable(&error))?;
            timeout_at(deadline, exchange(stream, request)).await.map_err(|_| timeout_error())?.map_err(
                |error| {
                    UserError::new(Exit::Unreachable, format!("{} closed the connection", self.authority))
                        .why(format!("{error}; the command may still take effect"))
                },
            )
        });
        // Does not wait for a DNS query that has outlasted the limit.
        runtime.shutdown_background();
        let (status, body) = result?;
        if status != StatusCode::OK {
            let foreign = |_| UserError::failed(format!("{} responded with {status}", self.authority));
            return Err(serde_json::from_slice(&body).unwrap_or_else(foreign));
        }
        let (start, rest) = body.strip_prefix(DOCUMENT_START).map_or(("", &body[..]), |rest| ("{", rest));
        Ok([format!(r#"{{"v":{VERSION},"ok":{start}"#).as_bytes(), rest, b"}"].concat())
    }

    fn request(&self, call: &Call) -> io::Result<Request<Body>> {
        let path = call.row().path();
        let arguments = serde_json::to_value(call)?.pointer(&format!("/{path}")).map(ToString::to_string);
        Request::post(format!("{}/v1/{path}", self.prefix))
            .header(header::HOST, &self.authority)
            .header(header::AUTHORIZATION, &self.authorization)
            .header(header::CONTENT_TYPE, "application/json")
            .body(Body::from(arguments.unwrap_or_else(|| "{}".to_owned())))
            .map_err(io::Error::other)
    }

    async fn connect(&self) -> io::Result<TlsStream<TcpStream>> {
        let stream = TcpStream::connect((&*self.host.to_str(), self.port)).await?;
        stream.set_nodelay(true)?;
        TlsConnector::from(self.tls.clone()).connect(self.host.clone(), stream).await
    }

    fn unreachable(&self, error: &io::Error) -> UserError {
        let unreachable =
            |what: &str| UserError::new(Exit::Unreachable, format!("{what} {}", self.authority));
        match error.get_ref().and_then(|inner| inner.downcast_ref()) {
            Some(rustls::Error::InvalidCertificate(why)) => unreachable("cannot verify the certificate of")
                .why(why)
                .hint(
                    "pass the output of `pontoon api ca` as --api-ca; rotate, recover and restore replace it",
                )
                .hint("use the node's address, or add this name to api_names in its node.toml"),
            _ => unreachable("cannot reach pontoon on")
                .why(describe_io_error(error))
                .hint("check that the node is a member, and has `api` under [control] in its node.toml"),
        }
    }
}

async fn exchange(stream: TlsStream<TcpStream>, request: Request<Body>) -> io::Result<(StatusCode, Bytes)> {
    let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await.map_err(io::Error::other)?;
    raft_base::task::spawn(connection);
    let (head, body) = sender.send_request(request).await.map_err(io::Error::other)?.into_parts();
    Ok((head.status, axum::body::to_bytes(Body::new(body), REPLY_LEN_MAX).await.map_err(io::Error::other)?))
}

fn client_config(authorities: &[u8]) -> ControlResult<Arc<ClientConfig>> {
    let certificates: Vec<CertificateDer<'_>> = match Contents::open(authorities, None) {
        Ok(contents) => contents.certificates.iter().map(|it| it.as_der().to_vec().into()).collect(),
        // A system's bundle can contain certificates that `Contents` refuses.
        Err(_) => CertificateDer::pem_slice_iter(authorities).map_while(Result::ok).collect(),
    };
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(certificates);
    if roots.is_empty() {
        return Err(UserError::usage("--api-ca contains no certificate").hint("pontoon api ca   (on a node)"));
    }
    let builder =
        ClientConfig::builder_with_provider(Arc::new(rustls::crypto::aws_lc_rs::default_provider()))
            .with_safe_default_protocol_versions()
            .map_err(|error| UserError::failed("cannot configure TLS").why(error))?;
    Ok(Arc::new(builder.with_root_certificates(roots).with_no_client_auth()))
}
