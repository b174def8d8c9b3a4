//! The public CAs that this host trusts.

use std::path::{Path, PathBuf};

use crypto::certificate::Certificate;

use crate::read_bounded;

/// The files of Debian and Alpine, of Fedora, and of SUSE.
const BUNDLES: [&str; 3] =
    ["/etc/ssl/certs/ca-certificates.crt", "/etc/pki/tls/certs/ca-bundle.crt", "/etc/ssl/ca-bundle.pem"];

/// The size limit of such a file, in bytes.
pub const BUNDLE_LEN_MAX: usize = 4 << 20;

/// Returns the distribution's file, if it is installed.
pub fn bundle() -> Option<&'static Path> {
    BUNDLES.into_iter().map(Path::new).find(|path| path.exists())
}

/// Reads the file that `SSL_CERT_FILE` names, or else the distribution's. Leaves out certificates that do not parse.
pub fn read() -> Vec<Certificate> {
    let path = std::env::var_os("SSL_CERT_FILE").map(PathBuf::from).or_else(|| bundle().map(PathBuf::from));
    let Some(path) = path else { return Vec::new() };
    let bytes = read_bounded(&path, BUNDLE_LEN_MAX).unwrap_or_else(|why| {
        tracing::warn!(file = %path.display(), why, "cannot read the system's CAs");
        Vec::new()
    });
    let text = String::from_utf8_lossy(&bytes);
    let blocks = text.split_inclusive("-----END CERTIFICATE-----");
    blocks.filter_map(|block| Certificate::from_pem(block.as_bytes()).ok()).flatten().collect()
}
