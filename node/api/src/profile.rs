//! The documents of `pontoon profile`.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The VPN client that a profile is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema, clap::ValueEnum)]
#[serde(rename_all = "lowercase")]
pub enum ClientKind {
    #[value(aliases = ["ios", "ipados", "iphone", "macos", "mac"])]
    Apple,
    Windows,
    Android,
    #[value(aliases = ["linux", "strongswan"])]
    Swanctl,
}

/// How the client authenticates. The names are those of `remote.auth`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum ClientAuth {
    EapMschapv2,
    EapRadius,
    EapTls,
    Cert,
    Psk,
}

/// The settings in a profile.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ProfileSettings {
    pub user: String,
    pub client: ClientKind,
    /// The name of the VPN on the device.
    pub name: String,
    pub connection: String,
    pub config_revision: u64,
    pub server: String,
    pub server_id: String,
    pub auth: ClientAuth,
    /// The subject of the CA that the profile installs.
    pub ca: Option<String>,
    pub ike: String,
    pub children: Vec<ProfileChild>,
    pub dns: Vec<String>,
    pub domains: Vec<String>,
    /// The device connects and reconnects by itself.
    #[serde(default)]
    pub always_on: bool,
    /// The user's password is in the profile.
    pub has_password: bool,
    /// The profile has a password, a shared key or a private key.
    pub has_secret: bool,
    /// The serial number of the certificate that was issued for it.
    pub serial: Option<String>,
    pub warnings: Vec<String>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ProfileChild {
    pub name: String,
    pub esp: String,
    pub routes: Vec<String>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProfileWritten {
    pub file: String,
    /// The private key, which `swanctl.conf` cannot contain.
    pub key_file: Option<String>,
    /// The passphrase of the certificate in the profile, which the device asks for.
    pub passphrase: Option<String>,
    #[serde(flatten)]
    pub settings: ProfileSettings,
}

impl ClientKind {
    /// Returns the client's name in messages.
    pub fn product(self) -> &'static str {
        match self {
            ClientKind::Apple => "Apple's client",
            ClientKind::Windows => "the Windows client",
            ClientKind::Android => "strongSwan for Android",
            ClientKind::Swanctl => "strongSwan",
        }
    }

    pub fn extension(self) -> &'static str {
        match self {
            ClientKind::Apple => "mobileconfig",
            ClientKind::Windows => "ps1",
            ClientKind::Android => "sswan",
            ClientKind::Swanctl => "conf",
        }
    }
}

impl ClientAuth {
    pub fn uses_password(self) -> bool {
        matches!(self, ClientAuth::EapMschapv2 | ClientAuth::EapRadius)
    }

    pub fn uses_certificate(self) -> bool {
        matches!(self, ClientAuth::Cert | ClientAuth::EapTls)
    }
}
