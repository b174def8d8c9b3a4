//! What we tell charon: its settings as a file, connections and secrets as vici messages.

use std::net::IpAddr;
use std::path::Path;

use super::vici::Section;
use crate::net::world::pontoon::PSK;
use crate::net::world::{CLIENT, NET, NET6, POOL, POOL6, SERVICE};
use crate::support::ca::{Authority, Issued};

/// The name of the one child of every connection.
pub const CHILD: &str = "net";

/// Settings of a charon as a whole.
#[derive(Clone, Debug)]
pub struct Settings {
    /// Seconds before the first retransmission; grows by 1.8 each time, as charon's default.
    pub retransmit_timeout: f64,
    pub retransmit_tries: u32,
    /// Also logs the keys of every SA: for the second opinion on integrity values.
    pub log_keys: bool,
    /// As a gateway: asks for cookies, and turns away clients of one address that come many at a time.
    pub dos_protection: bool,
    /// Octets of the longest IP packet with IKE in it; longer messages go in fragments.
    pub fragment_size: u32,
    /// Can prove itself by a name and a password, with a plugin that not every machine has.
    pub passwords: bool,
    /// A connection that is like one that is up takes that one's IKE SA.
    pub shares_ike_sas: bool,
    /// The strongSwan of `newer`.
    pub newer: bool,
    pub signatures: Signatures,
}

/// How a certificate's key signs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Signatures {
    /// By the methods 1, 9 and 10.
    Classic,
    /// RFC 7427, RSA by PKCS #1 v1.5.
    Digital,
    /// The same, RSA by PSS.
    Pss,
}

impl Default for Settings {
    fn default() -> Settings {
        Settings {
            retransmit_timeout: 1.0,
            retransmit_tries: 5,
            log_keys: false,
            dos_protection: true,
            fragment_size: 1_280,
            passwords: false,
            shares_ike_sas: true,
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
  load = random nonce openssl {certificates} aes sha1 sha2 hmac kdf gcm chapoly curve25519 {kernel} updown {eap} vici
  threads = 64
  retransmit_timeout = {timeout}
  retransmit_tries = {tries}
  dos_protection = {dos_protection}
  reuse_ikesa = {reuse_ikesa}
  fragment_size = {fragment_size}
  signature_authentication = {digital}
  rsa_pss = {pss}
  port = 500
  port_nat_t = 4500
  install_virtual_ip_on = lo
  plugins {{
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
            certificates = "x509 constraints pubkey pkcs1 pkcs8 pem",
            eap = if self.passwords { "eap-identity eap-mschapv2 eap-tls" } else { "" },
            kernel = "kernel-libipsec kernel-netlink socket-default",
            timeout = self.retransmit_timeout,
            tries = self.retransmit_tries,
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

/// One connection, for either side: with a pre-shared key where there are no certificates.
#[derive(Clone, Debug)]
pub struct Connection {
    pub name: String,
    pub local_address: Option<IpAddr>,
    pub remote_address: Option<IpAddr>,
    pub local_id: String,
    pub remote_id: String,
    pub psk: String,
    /// Proves us instead of the key.
    pub own: Option<Issued>,
    /// The authority, in PEM, whose certificate the other side must have instead of the key.
    pub authority: Option<String>,
    /// Name and password: prove us by EAP-MSCHAPv2 instead.
    pub user: Option<(String, String)>,
    /// The certificate proves us to this server by EAP-TLS: to the gateway itself, or to one behind it.
    pub server: Option<String>,
    pub ppk: Option<Ppk>,
    /// That proves the gateway, too, and nothing else does (RFC 5998).
    pub eap_only: bool,
    /// As a gateway: who comes must have this name and password.
    pub guest: Option<(String, String)>,
    pub ike: String,
    pub esp: String,
    /// Inner addresses that we ask for.
    pub vips: Vec<&'static str>,
    /// As a gateway: the name of pools and their networks.
    pub pool: Option<(String, Vec<String>)>,
    pub local_ts: Vec<String>,
    pub remote_ts: Vec<String>,
    /// Seconds of silence before it asks; 0 never.
    pub dpd_seconds: u32,
    /// Asks for a group of its own at every child rekey.
    pub rekey_seconds: u32,
    pub mobike: bool,
    /// Connects again, for as long as it takes, when a request stays unanswered.
    pub reconnects: bool,
}

impl Connection {
    /// A remote-access client of the gateway at the service address, asking for IPv4 and IPv6 inside.
    pub fn client(name: &str) -> Connection {
        Connection {
            name: name.to_owned(),
            local_address: None,
            remote_address: Some(SERVICE.into()),
            local_id: name.to_owned(),
            remote_id: "gw".to_owned(),
            psk: PSK.to_owned(),
            own: None,
            authority: None,
            user: None,
            server: None,
            ppk: None,
            eap_only: false,
            guest: None,
            ike: "aes256gcm16-prfsha384-ecp384".to_owned(),
            esp: "aes128gcm16".to_owned(),
            vips: vec!["0.0.0.0", "::"],
            pool: None,
            local_ts: vec!["dynamic".to_owned()],
            remote_ts: vec![NET.to_owned(), NET6.to_owned()],
            dpd_seconds: 0,
            rekey_seconds: 0,
            mobike: false,
            reconnects: false,
        }
    }

    /// A gateway for such clients.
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

    /// Proves itself by this certificate, and wants one of this authority.
    pub fn certified(mut self, own: &Issued, authority: &Authority) -> Connection {
        (self.own, self.authority) = (Some(own.clone()), Some(authority.certificate.clone()));
        self
    }

    /// Proves itself by a name and a password, to a gateway with a certificate of this authority.
    pub fn with_password(mut self, name: &str, password: &str, authority: &Authority) -> Connection {
        self.user = Some((name.to_owned(), password.to_owned()));
        self.authority = Some(authority.certificate.clone());
        self
    }

    /// As a gateway: proves itself by this certificate, and asks for this name and password.
    pub fn for_user(mut self, own: &Issued, (name, password): (&str, &str)) -> Connection {
        (self.own, self.guest) = (Some(own.clone()), Some((name.to_owned(), password.to_owned())));
        self
    }

    /// Shows its certificate by EAP-TLS, to a server of this name.
    pub fn by_eap(mut self, server: &str) -> Connection {
        self.server = Some(server.to_owned());
        self
    }

    /// Binds to the client's outer address where the machine has several.
    pub fn from_client_address(mut self) -> Connection {
        self.local_address = Some(CLIENT.into());
        self
    }

    fn secret(&self) -> Section {
        let owners: Vec<&str> = [self.local_id.as_str(), self.remote_id.as_str()]
            .into_iter()
            .filter(|id| *id != "%any")
            .collect();
        Section::new()
            .with("id", format!("psk-{}", self.name))
            .with("type", "IKE")
            .with("data", &self.psk)
            .with_list("owners", if self.remote_id == "%any" { Vec::new() } else { owners })
    }

    /// What charon must know besides the connection: commands with their messages.
    pub(super) fn credentials(&self) -> Vec<(&'static str, Section)> {
        let mut all = vec![("load-shared", self.secret())];
        for (name, password) in self.user.iter().chain(&self.guest) {
            let secret = Section::new()
                .with("id", format!("eap-{}", self.name))
                .with("type", "EAP")
                .with("data", password)
                .with_list("owners", [name.as_str()]);
            all.push(("load-shared", secret));
        }
        if let Some(ppk) = &self.ppk {
            let secret = Section::new()
                .with("id", format!("ppk-{}", self.name))
                .with("type", "ppk")
                .with("data", &ppk.key)
                .with_list("owners", [ppk.id.as_str()]);
            all.push(("load-shared", secret));
        }
        if let Some(own) = &self.own {
            all.push(("load-key", Section::new().with("type", "any").with("data", &own.key)));
            let between = chain(own).skip(1);
            all.extend(between.map(authority));
        }
        // TLS wants to know it, and the connection cannot name it.
        all.extend(self.authority.as_deref().filter(|_| self.eap_only).map(authority));
        all
    }

    fn local(&self) -> Section {
        if let Some((name, _)) = &self.user {
            return Section::new().with("auth", "eap-mschapv2").with("eap_id", name);
        }
        let proof = match &self.server {
            None => Section::new().with("auth", "pubkey"),
            Some(server) => Section::new().with("auth", "eap-tls").with("aaa_id", server),
        };
        match &self.own {
            None => Section::new().with("auth", "psk"),
            Some(own) => proof.with_list("certs", chain(own).take(1)),
        }
    }

    fn remote(&self) -> Section {
        if self.guest.is_some() {
            return Section::new().with("auth", "eap-mschapv2").with("eap_id", "%any");
        }
        match &self.authority {
            _ if self.eap_only => Section::new().with("auth", "eap-tls"),
            None => Section::new().with("auth", "psk"),
            Some(authority) => {
                Section::new().with("auth", "pubkey").with_list("cacerts", [authority.as_str()])
            }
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
            .with("mode", "tunnel");
        if self.reconnects && self.rekey_seconds > 0 {
            // The margin of charon's default lifetimes, which outlasts the retransmissions of a rekey.
            child = child.with("life_time", (self.rekey_seconds + 360).to_string()).with("rand_time", "0");
        }
        let mut body = Section::new()
            .with("version", "2")
            .with_list("local_addrs", [address(self.local_address).as_str()])
            .with_list("remote_addrs", [address(self.remote_address).as_str()])
            .with_list("proposals", [self.ike.as_str()])
            .with("dpd_delay", self.dpd_seconds.to_string())
            .with("rekey_time", "0")
            .with("reauth_time", "0")
            .with("mobike", if self.mobike { "yes" } else { "no" })
            .with("unique", "no")
            .with("keyingtries", if self.reconnects { "0" } else { "1" })
            // Our own clients trust an authority and do not say which.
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

/// An authority that does not stand in a connection.
fn authority(certificate: &str) -> (&'static str, Section) {
    let about = Section::new().with("type", "X509").with("flag", "CA");
    ("load-cert", about.with("data", certificate))
}

/// The certificates of somebody, one PEM text each.
fn chain(issued: &Issued) -> impl Iterator<Item = &str> {
    const END: &str = "-----END CERTIFICATE-----";
    issued.certificate.split_inclusive(END).filter(|text| text.contains(END)).map(str::trim)
}
