//! Configures charon: settings as a file, connections and secrets as vici messages.

use std::net::IpAddr;
use std::path::Path;

use super::vici::Section;
use crate::ca::{Ca, Issued};
use crate::world::pontoon::PSK;
use crate::world::{NET, NET6, POOL, POOL6, SERVICE};

/// The name of each connection's only Child SA.
pub const CHILD: &str = "net";

/// The plugin settings of `Settings::tunnels_gateway`.
const BYPASS: &str = "kernel-libipsec {\nallow_peer_ts = yes\n}\nkernel-netlink {\nfwmark = !0x42\n}\n\
                      socket-default {\nfwmark = 0x42\n}";

/// Global settings of a charon.
#[derive(Clone, Debug)]
pub struct Settings {
    /// Seconds before the first retransmission; grows by 1.8 each time, as charon's default.
    pub retransmit_timeout: f64,
    pub retransmit_tries: u32,
    /// Also logs the keys of every SA, so that tshark can verify integrity checksums independently.
    pub log_keys: bool,
    /// As a gateway: demands cookies, and limits concurrent attempts from one address.
    pub dos_protection: bool,
    /// Supports redirection (RFC 5685).
    pub follows_redirects: bool,
    /// Maximum size of an IP packet carrying IKE, in octets. Longer messages are fragmented.
    pub fragment_size: u32,
    /// Loads the EAP plugins for password authentication, which not every host has.
    pub passwords: bool,
    /// Fetches the CRLs that certificates name.
    pub crls: bool,
    /// Further plugins, separated by spaces. They take precedence over the openssl plugin.
    pub plugins: &'static str,
    /// Reuses an existing IKE SA for an equivalent connection.
    pub shares_ike_sas: bool,
    /// Reauthenticates by creating the new IKE SA before deleting the old one.
    pub make_before_break: bool,
    /// Allows the gateway's address in a remote selector, by marking IKE and ESP so that they bypass the tunnel.
    pub tunnels_gateway: bool,
    /// Sends NAT keepalives while it is behind a NAT.
    pub sends_keepalives: bool,
    /// Runs the strongSwan version from `newer`.
    pub newer: bool,
    pub signatures: Signatures,
}

/// The signature scheme for certificate authentication.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Signatures {
    /// Authentication methods 1, 9 and 10.
    Classic,
    /// RFC 7427, with PKCS #1 v1.5 for RSA.
    Digital,
    /// RFC 7427, with PSS for RSA.
    Pss,
}

impl Default for Settings {
    fn default() -> Settings {
        Settings {
            retransmit_timeout: 1.0,
            retransmit_tries: 5,
            log_keys: false,
            dos_protection: true,
            follows_redirects: true,
            fragment_size: 1_280,
            passwords: false,
            crls: false,
            plugins: "",
            shares_ike_sas: true,
            make_before_break: false,
            tunnels_gateway: false,
            sends_keepalives: true,
            newer: false,
            signatures: Signatures::Digital,
        }
    }
}

impl Settings {
    pub(super) fn strongswan_conf(&self, dir: &Path) -> String {
        let dir = dir.display();
        let level = if self.log_keys { 4 } else { 2 };
        format!(
            "charon {{
  load = random nonce {plugins} openssl {x509} {certificates} aes sha1 sha2 hmac kdf gcm chapoly curve25519 {kernel} updown {crls} {eap} vici
  threads = 64
  retransmit_timeout = {timeout}
  retransmit_tries = {tries}
  dos_protection = {dos_protection}
  follow_redirects = {follows_redirects}
  reuse_ikesa = {reuse_ikesa}
  make_before_break = {make_before_break}
  fragment_size = {fragment_size}
  signature_authentication = {digital}
  rsa_pss = {pss}
  keep_alive = {keep_alive}
  port = 500
  port_nat_t = 4500
  install_virtual_ip_on = lo
  plugins {{
    {bypass}
    vici {{
      socket = unix://{dir}/vici
    }}
  }}
  filelog {{
    log {{
      path = {dir}/log
      flush_line = yes
      time_format = %s
      time_add_ms = yes
      default = 1
      ike = {level}
      chd = {level}
      esp = 1
      net = 1
    }}
  }}
}}
",
            // A plugin that is listed twice has the later position.
            x509 = if self.plugins.contains("x509") { "" } else { "x509" },
            certificates = "constraints pubkey pkcs1 pkcs8 pem",
            crls = if self.crls { "curl revocation" } else { "" },
            eap = if self.passwords { "eap-identity eap-mschapv2 eap-tls" } else { "" },
            plugins = self.plugins,
            kernel = "kernel-libipsec kernel-netlink socket-default",
            bypass = if self.tunnels_gateway { BYPASS } else { "" },
            keep_alive = if self.sends_keepalives { "20s" } else { "0s" },
            timeout = self.retransmit_timeout,
            tries = self.retransmit_tries,
            follows_redirects = self.follows_redirects,
            make_before_break = self.make_before_break,
            fragment_size = self.fragment_size,
            digital = self.signatures != Signatures::Classic,
            pss = self.signatures == Signatures::Pss,
            dos_protection = if self.dos_protection { "yes" } else { "no" },
            reuse_ikesa = if self.shares_ike_sas { "yes" } else { "no" },
        )
    }
}

/// A post-quantum pre-shared key.
#[derive(Clone, Debug)]
pub struct Ppk {
    pub id: String,
    pub key: String,
    pub required: bool,
}

/// A connection for either side. It uses the pre-shared key unless certificates are set.
#[derive(Clone, Debug, Default)]
pub struct Connection {
    pub name: String,
    pub local_address: Option<IpAddr>,
    pub remote_address: Option<IpAddr>,
    pub local_id: String,
    pub remote_id: String,
    pub psk: String,
    /// The local certificate, used instead of the pre-shared key.
    pub own: Option<Issued>,
    /// The CA, in PEM, that must have issued the peer's certificate. Replaces the pre-shared key.
    pub ca: Option<String>,
    /// With `ca`: the value of `auth` for the peer, which may constrain keys and signatures.
    pub signatures: String,
    /// The name and password for local authentication by EAP.
    pub user: Option<(String, String)>,
    /// The EAP method for `user`.
    pub password_method: &'static str,
    /// The EAP-TLS server to present the certificate to: the gateway itself, or a server behind it.
    pub server: Option<String>,
    pub ppk: Option<Ppk>,
    /// Authenticates the gateway by EAP only (RFC 5998).
    pub eap_only: bool,
    /// As a gateway: the name and password that clients must present.
    pub remote_user: Option<(String, String)>,
    pub ike: String,
    pub esp: String,
    /// The inner addresses to request.
    pub vips: Vec<&'static str>,
    /// As a gateway: the pools' name prefix and their networks.
    pub pool: Option<(String, Vec<String>)>,
    pub local_ts: Vec<String>,
    pub remote_ts: Vec<String>,
    /// The DPD delay in seconds. 0 disables DPD.
    pub dpd_seconds: u32,
    /// The Child SA rekey interval in seconds. 0 disables rekeying.
    pub rekey_seconds: u32,
    pub mobike: bool,
    pub ikev1: bool,
    /// Reconnects indefinitely when a request times out.
    pub reconnects: bool,
    /// Initiates again when the peer deletes an SA.
    pub reopens: bool,
}

impl Connection {
    /// Returns a remote-access client of the service address that requests inner IPv4 and IPv6 addresses.
    pub fn client(name: &str) -> Connection {
        Connection {
            name: name.to_owned(),
            remote_address: Some(SERVICE.into()),
            local_id: name.to_owned(),
            remote_id: "gw".to_owned(),
            psk: PSK.to_owned(),
            signatures: "pubkey".to_owned(),
            password_method: "eap-mschapv2",
            ike: "aes256gcm16-prfsha384-ecp384".to_owned(),
            esp: "aes128gcm16".to_owned(),
            vips: vec!["0.0.0.0", "::"],
            local_ts: vec!["dynamic".to_owned()],
            remote_ts: vec![NET.to_owned(), NET6.to_owned()],
            ..Connection::default()
        }
    }

    /// Like `client`, but requests only an IPv4 address.
    pub fn ipv4_client(name: &str) -> Connection {
        Connection { vips: vec!["0.0.0.0"], ..Connection::client(name) }
    }

    /// Returns a gateway for such clients.
    pub fn gateway() -> Connection {
        Connection {
            local_address: Some(SERVICE.into()),
            remote_address: None,
            local_id: "gw".to_owned(),
            remote_id: "%any".to_owned(),
            vips: Vec::new(),
            pool: Some(("pool".to_owned(), vec![POOL.to_owned(), POOL6.to_owned()])),
            local_ts: vec![NET.to_owned(), NET6.to_owned()],
            remote_ts: vec!["dynamic".to_owned()],
            ..Connection::client("roadwarriors")
        }
    }

    pub fn suites(mut self, ike: &str, esp: &str) -> Connection {
        self.ike = ike.to_owned();
        self.esp = esp.to_owned();
        self
    }

    /// Authenticates with this certificate, and requires the peer's to be issued by `ca`.
    pub fn with_certificate(mut self, own: &Issued, ca: &Ca) -> Connection {
        (self.own, self.ca) = (Some(own.clone()), Some(ca.certificate.clone()));
        self
    }

    /// Authenticates with a name and password, to a gateway with a certificate issued by `ca`.
    pub fn with_password(mut self, name: &str, password: &str, ca: &Ca) -> Connection {
        self.user = Some((name.to_owned(), password.to_owned()));
        self.ca = Some(ca.certificate.clone());
        self
    }

    /// As a gateway: authenticates with this certificate, and requires this name and password.
    pub fn for_user(mut self, own: &Issued, (name, password): (&str, &str)) -> Connection {
        (self.own, self.remote_user) = (Some(own.clone()), Some((name.to_owned(), password.to_owned())));
        self
    }

    /// Presents the certificate by EAP-TLS, to the named server.
    pub fn with_eap_tls(mut self, server: &str) -> Connection {
        self.server = Some(server.to_owned());
        self
    }

    /// Returns the vici commands and messages that load the connection's credentials.
    pub(super) fn credentials(&self) -> Vec<(&'static str, Section)> {
        let shared = |prefix: &str, kind: &str, data: &str, owners: Vec<&str>| {
            let about = Section::new().with("id", format!("{prefix}-{}", self.name)).with("type", kind);
            ("load-shared", about.with("data", data).with_list("owners", owners))
        };
        let mut owners = vec![self.local_id.as_str(), self.remote_id.as_str()];
        owners.retain(|id| *id != "%any" && self.remote_id != "%any");
        let mut all = vec![shared("psk", "IKE", &self.psk, owners)];
        for (name, password) in self.user.iter().chain(&self.remote_user) {
            all.push(shared("eap", "EAP", password, vec![name]));
        }
        all.extend(self.ppk.iter().map(|ppk| shared("ppk", "ppk", &ppk.key, vec![&ppk.id])));
        if let Some(own) = &self.own {
            all.push(("load-key", Section::new().with("type", "any").with("data", &own.key)));
            let intermediates = chain(own).skip(1);
            all.extend(intermediates.map(load_ca));
        }
        // TLS needs the CA, and an EAP-only connection cannot name it.
        all.extend(self.ca.as_deref().filter(|_| self.eap_only).map(load_ca));
        all
    }

    fn local(&self) -> Section {
        if let Some((name, _)) = &self.user {
            return Section::new().with("auth", self.password_method).with("eap_id", name);
        }
        let auth = match &self.server {
            None => Section::new().with("auth", "pubkey"),
            Some(server) => Section::new().with("auth", "eap-tls").with("aaa_id", server),
        };
        match &self.own {
            None => Section::new().with("auth", "psk"),
            Some(own) => auth.with_list("certs", chain(own).take(1)),
        }
    }

    fn remote(&self) -> Section {
        if self.remote_user.is_some() {
            return Section::new().with("auth", "eap-mschapv2").with("eap_id", "%any");
        }
        match &self.ca {
            _ if self.eap_only => Section::new().with("auth", "eap-tls"),
            None => Section::new().with("auth", "psk"),
            Some(ca) => Section::new().with("auth", &self.signatures).with_list("cacerts", [ca.as_str()]),
        }
    }

    pub(super) fn section(&self) -> Section {
        let address = |address: Option<IpAddr>| address.map_or("%any".to_owned(), |ip| ip.to_string());
        let rekey = self.rekey_seconds.to_string();
        let mut child = Section::new()
            .with_list("local_ts", self.local_ts.iter().map(String::as_str))
            .with_list("remote_ts", self.remote_ts.iter().map(String::as_str))
            .with_list("esp_proposals", [self.esp.as_str()])
            .with("rekey_time", &rekey)
            .with("rekey_bytes", "0")
            .with("dpd_action", if self.reconnects { "restart" } else { "none" })
            .with("close_action", if self.reopens { "start" } else { "none" })
            .with("mode", "tunnel");
        if self.reconnects && self.rekey_seconds > 0 {
            // The margin of charon's default lifetimes, which outlasts the retransmissions of a rekey.
            child = child.with("life_time", (self.rekey_seconds + 360).to_string()).with("rand_time", "0");
        }
        let mut body = Section::new()
            .with("version", if self.ikev1 { "1" } else { "2" })
            .with_list("local_addrs", [address(self.local_address).as_str()])
            .with_list("remote_addrs", [address(self.remote_address).as_str()])
            .with_list("proposals", [self.ike.as_str()])
            .with("dpd_delay", self.dpd_seconds.to_string())
            .with("rekey_time", "0")
            .with("reauth_time", "0")
            .with("mobike", if self.mobike { "yes" } else { "no" })
            .with("unique", "no")
            .with("keyingtries", if self.reconnects { "0" } else { "1" })
            // pontoon's clients do not name the CA that they trust.
            .with("send_cert", if self.remote_id == "%any" { "always" } else { "ifasked" })
            .with_section("local", self.local().with("id", &self.local_id))
            .with_section("remote", self.remote().with("id", &self.remote_id));
        if let Some(ppk) = &self.ppk {
            let required = if ppk.required { "yes" } else { "no" };
            body = body.with("ppk_id", &ppk.id).with("ppk_required", required);
        }
        if !self.vips.is_empty() {
            body = body.with_list("vips", self.vips.iter().copied());
        }
        if let Some((pool, networks)) = &self.pool {
            let names: Vec<String> = (0..networks.len()).map(|at| format!("{pool}{at}")).collect();
            body = body.with_list("pools", names.iter().map(String::as_str));
        }
        body = body.with_section("children", Section::new().with_section(CHILD, child));
        Section::new().with_section(&self.name, body)
    }
}

/// Returns the command that loads a CA certificate not named in a connection.
fn load_ca(certificate: &str) -> (&'static str, Section) {
    let about = Section::new().with("type", "X509").with("flag", "CA");
    ("load-cert", about.with("data", certificate))
}

/// Splits a certificate chain into one PEM text per certificate.
fn chain(issued: &Issued) -> impl Iterator<Item = &str> {
    const END: &str = "-----END CERTIFICATE-----";
    issued.certificate.split_inclusive(END).filter(|text| text.contains(END)).map(str::trim)
}
