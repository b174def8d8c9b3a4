//! The documents of `pontoon pki`.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum CertificateKind {
    User,
    Gateway,
}

/// What a new certificate is to contain.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct CertificateRequest {
    /// The common name and the first alternative name.
    pub name: String,
    pub kind: CertificateKind,
    pub alternative_names: Vec<String>,
    pub days: u32,
}

/// The record of an issued certificate. A CA directory stores it in this form too.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct CertificateRecord {
    pub name: String,
    pub kind: CertificateKind,
    /// Hexadecimal.
    pub serial: String,
    /// SHA-256 of the CA's name and key, in hexadecimal.
    pub issuer: String,
    pub alternative_names: Vec<String>,
    pub issued_at: String,
    pub expires_at: String,
    pub revoked_at: Option<String>,
}

/// A certificate that only a login has shown.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct PresentedCertificate {
    pub peer_id: String,
    /// The record by which it can be revoked. It has no further names, and its time of issue is the present.
    pub record: CertificateRecord,
}

/// The CA from which a cluster issues, and records of certificates, oldest first.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ClusterCertificates {
    /// The name in `[authorities]`.
    pub authority: Option<String>,
    /// As in `CertificateRecord`.
    pub issuer: Option<String>,
    pub certificates: Vec<CertificateRecord>,
    /// The certificates of these CAs that have no record, and with which a peer has connected.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub presented: Vec<PresentedCertificate>,
    /// The serial numbers that only a CRL revokes, while another certificate of the same name is valid.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub revoked_by_crl: Vec<String>,
    /// The CAs whose directories have given the cluster all their records. Absent before cluster version 6.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub compared: Option<Vec<String>>,
    /// Whether `certificates-uncompared` applies.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_uncompared: bool,
}
