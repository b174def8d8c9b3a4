//! The keys of `[control]` in `node.toml` that configure the HTTPS API.

use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};

use crate::diagnostic::Code;
use crate::node_toml::path;
use crate::reader::{Reader, is_name_byte};

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ApiListener {
    pub address: SocketAddr,
    /// `api_cert` and `api_key`. `None`: the cluster's CA issues the certificate.
    pub files: Option<[PathBuf; 2]>,
    /// Further DNS names and addresses for the certificate that the cluster issues.
    pub names: Vec<String>,
}

/// Returns `None` if the API is off.
pub(crate) fn read(control: &mut Reader<'_>, base: &Path) -> Option<ApiListener> {
    let address = control.parse("api", |text: &str| {
        let help = "write \"0.0.0.0:9443\", or \"off\"".to_owned();
        let address = (text != "off").then(|| text.parse::<SocketAddr>()).transpose();
        address.map_err(|_| (format!("{text:?} is not an address with a port"), help))
    });
    let names = control.list("api_names", |text: &str| {
        let is_label = |label: &str| (1..=63).contains(&label.len()) && label.bytes().all(is_name_byte);
        match text.parse::<IpAddr>().is_ok() || text.split('.').all(is_label) {
            true => Ok(text.to_owned()),
            false => Err((
                format!("{text:?} is neither a DNS name nor an address"),
                "write \"vpn.example.org\", without a port".to_owned(),
            )),
        }
    });
    let files = path(control, "api_cert", base).zip(path(control, "api_key", base)).map(Into::into);
    for (key, needed) in [("api_cert", "api_key"), ("api_key", "api_cert")] {
        if control.has(key) && !control.has(needed) {
            control.error(Code::Value, key, format!("{key} needs {needed}"));
        }
    }
    for key in ["api_cert", "api_names"].into_iter().filter(|key| control.has(key) && !control.has("api")) {
        control.notes.advice(control.key_span(key), format!("{key} has no effect without api"));
    }
    if control.has("api_cert") && control.has("api_names") {
        control.error(Code::Value, "api_names", "api_names has no effect with api_cert");
    }
    let names = names.into_iter().flatten().map(|name| name.value).collect();
    Some(ApiListener { address: address?.value?, files, names })
}
