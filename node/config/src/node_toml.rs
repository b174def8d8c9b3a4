//! `node.toml`, the node-local configuration: defaults and validation. docs/reference/configuration.md has an example.
//!
//! Paths are relative to the file. The node does not start if the file has an error.

use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};

use raft_base::Engine;

use super::advertise::Advertise;
pub use super::api_listener::ApiListener;
use super::history::{self, Retention};
use super::networks::{address, link_address};
pub use super::timing::Timing;
use node_io::nftables::ruleset;

use crate::diagnostic::{Code, InvalidValue, Report, invalid};
use crate::model::{Located, Table};
use crate::reader::{Reader, is_name_byte};

pub const DATA_DIR: &str = "/var/lib/pontoon";
pub const CONTROL_SOCKET: &str = "/run/pontoon/control.sock";
pub const DEFAULT_PATH: &str = "/etc/pontoon/node.toml";
const HTTP: &str = "127.0.0.1:9477";
const TUN: &str = "pontoon0";
/// Maximum length of a device name: IFNAMSIZ minus the terminating NUL.
const DEVICE_NAME_MAX: usize = 15;
const MONITORED_MAX: usize = 16;
const WORKERS_MAX: usize = 64;
/// The most workers that are started by default. The kernel copies each packet of protocol 50 for every worker.
const DEFAULT_WORKERS_MAX: usize = 8;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeConfig {
    pub name: String,
    pub advertise: Advertise,
    pub data_dir: PathBuf,
    pub control_socket: PathBuf,
    /// `None`: no HTTP server (`http = "off"`).
    pub http: Option<SocketAddr>,
    /// Whether the HTTP server shows the status page, which needs no token.
    pub status_page: bool,
    /// `None`: no HTTPS API.
    pub api: Option<ApiListener>,
    /// `None`: the console's token is derived from the cluster's key.
    pub token_file: Option<PathBuf>,
    /// `None`: the key is generated in `data_dir` at the first start.
    pub storage_key: Option<PathBuf>,
    /// The storage engine for a new log. An existing log keeps its engine.
    pub engine: Engine,
    /// `None` on a witness.
    pub interfaces: Option<Interfaces>,
    pub timing: Timing,
    /// The number of packet threads. A witness has the value 1, but starts none.
    pub workers: usize,
    pub balance_by_load: bool,
    /// `None`: the node keeps no session history.
    pub history: Option<Retention>,
}

/// The devices and service addresses through which a gateway carries traffic.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Interfaces {
    pub outside: Link,
    pub inside: Link,
    pub tun: String,
}

/// One side of the gateway.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Link {
    pub device: String,
    /// Service addresses with the prefix of the link. They are the same on every node, except with `Steering::Own`.
    pub addresses: Vec<LinkAddress>,
    pub steering: Steering,
    /// With `Steering::Own`, what peers dial for each of `addresses`. Otherwise empty.
    pub public: Vec<IpAddr>,
    /// Further addresses that this node must reach through the device.
    pub monitor: Vec<IpAddr>,
    /// The program that moves the addresses to this node when it becomes the holder.
    pub hook: Option<PathBuf>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LinkAddress {
    pub ip: IpAddr,
    pub prefix: u8,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Steering {
    /// One node holds the service address, announces it to its neighbours, and relays packets to the owners.
    Announce,
    /// All nodes answer with the same multicast MAC address, so every node receives every packet.
    SharedMac,
    /// A router distributes packets across the nodes, which relay them to the owner.
    External,
    /// Peers dial an address of the host, which differs on each node. Only on the outside.
    Own,
}

impl NodeConfig {
    /// Parses the text of a file in the directory `base`. The report holds all errors and warnings; the configuration
    /// is `None` if there is an error.
    pub fn parse(name: &str, text: &str, base: &Path) -> (Option<NodeConfig>, Report) {
        let (table, notes) = Table::parse(text);
        let config = read(Reader::root(&table, &notes), base);
        let report = Report::new(name, text, notes.finish(text));
        let config = if report.has_errors() { None } else { config };
        (config, report)
    }

    /// Returns whether the node only votes, and carries no traffic.
    pub fn is_witness(&self) -> bool {
        self.interfaces.is_none()
    }

    /// Returns the addresses that peers dial with `steering = "own"`, and none in the other modes.
    pub fn public_addresses(&self) -> &[IpAddr] {
        self.interfaces.as_ref().map_or(&[], |interfaces| &interfaces.outside.public)
    }

    /// Returns whether the outside has `steering = "own"`.
    pub fn has_own_addresses(&self) -> bool {
        !self.public_addresses().is_empty()
    }

    /// Returns each of `outside_addresses` as SAs record it.
    pub fn dialled_addresses(&self) -> Vec<IpAddr> {
        match self.public_addresses() {
            [] => self.outside_addresses().iter().map(|address| address.ip).collect(),
            public => public.to_vec(),
        }
    }

    /// Returns the service addresses that peers connect to. A witness has none.
    pub fn outside_addresses(&self) -> &[LinkAddress] {
        self.interfaces.as_ref().map_or(&[], |interfaces| &interfaces.outside.addresses)
    }
}

fn read(mut file: Reader<'_>, base: &Path) -> Option<NodeConfig> {
    file.require("name", "name = \"edge-1\"");
    let name = file.parse("name", node_name);
    let advertise = Advertise::read(&mut file);
    let data_dir = path(&mut file, "data_dir", base).unwrap_or_else(|| base.join(DATA_DIR));
    let witness = file.word("role", &[("gateway", false), ("witness", true)], &[]).is_some_and(|it| it.value);
    let workers = file.integer("workers", 1..=WORKERS_MAX).unwrap_or_else(|| {
        let most = if witness { 1 } else { DEFAULT_WORKERS_MAX };
        std::thread::available_parallelism().map_or(1, |cpus| cpus.get().min(most))
    });

    let mut control_socket = base.join(CONTROL_SOCKET);
    let (mut http, mut token_file) = (HTTP.parse().ok(), None);
    let (mut api, mut status_page) = (None, true);
    if let Some(mut control) = file.table("control") {
        control_socket = path(&mut control, "socket", base).unwrap_or(control_socket);
        if let Some(text) = control.string("http") {
            http = http_address(&control, text);
        }
        token_file = path(&mut control, "token_file", base);
        status_page = control.flag("status_page").is_none_or(|flag| flag.value);
        api = super::api_listener::read(&mut control, base);
        control.finish();
    }
    let (mut storage_key, mut engine) = (None, Engine::default());
    if let Some(mut storage) = file.table("storage") {
        storage_key = path(&mut storage, "key_file", base);
        let words = [("wal", Engine::Wal), ("sled", Engine::Sled)];
        if let Some(word) = storage.word("log", &words, &[]) {
            engine = word.value;
        }
        storage.finish();
    }
    let interfaces = if witness {
        reject_gateway_keys(&mut file);
        Some(None)
    } else {
        interfaces(&mut file, base).map(Some)
    };
    let mut timing = Timing::LAN;
    if let Some(mut table) = file.table("timing") {
        let words = [("lan", Timing::LAN), ("wan", Timing::WAN), ("ci", Timing::CI)];
        if let Some(profile) = table.word("profile", &words, &[]) {
            timing = profile.value;
        }
        timing.adapts = table.flag("adapt").is_none_or(|flag| flag.value);
        table.finish();
    }
    let is_own = interfaces.iter().flatten().any(|it| it.outside.steering == Steering::Own);
    let mut balance_by_load = !is_own;
    if let Some(mut table) = file.table("balance") {
        balance_by_load = table.flag("by_load").map_or(balance_by_load, |flag| flag.value);
        if is_own && balance_by_load {
            let text = "with steering = \"own\", tunnels stay on the node that their peer dialled".to_owned();
            table.error(Code::Conflict, "by_load", text).help("remove by_load");
        }
        table.finish();
    }
    let history = history::read(&mut file).filter(|_| !witness);
    file.finish();
    Some(NodeConfig {
        name: name?.value,
        advertise: advertise?,
        data_dir,
        control_socket,
        http,
        status_page,
        api,
        token_file,
        storage_key,
        engine,
        interfaces: interfaces?,
        timing,
        workers,
        balance_by_load,
        history,
    })
}

fn interfaces(file: &mut Reader<'_>, base: &Path) -> Option<Interfaces> {
    let outside = link(file, "outside", base, "device = \"eth0\"\naddress = [\"192.0.2.1/24\"]");
    let inside = link(file, "inside", base, "device = \"eth1\"\naddress = [\"10.10.0.1/24\"]");
    let ((outside, _), (inside, tun)) = outside.zip(inside)?;
    Some(Interfaces { outside, inside, tun })
}

/// Reports the keys that would have no effect on a witness.
fn reject_gateway_keys(file: &mut Reader<'_>) {
    for key in ["workers", "outside", "inside", "balance", "history"] {
        if file.value(key).is_some() {
            let text = format!("{key} does not apply to a witness, which carries no traffic");
            file.error(Code::Conflict, key, text).help("remove it, or set role = \"gateway\"");
        }
    }
}

fn node_name(text: &str) -> Result<String, InvalidValue> {
    if text.len() <= 63
        && text.starts_with(|c: char| c.is_ascii_alphabetic())
        && text.bytes().all(is_name_byte)
    {
        return Ok(text.to_owned());
    }
    let help = "a letter, then up to 62 letters, digits, -, _ or .; a number could be mistaken for a node id";
    invalid(format!("{text:?} is not a valid node name"), help)
}

fn http_address(control: &Reader<'_>, text: Located<String>) -> Option<SocketAddr> {
    if text.value == "off" {
        return None;
    }
    let help = format!("write {HTTP:?}, or \"off\"");
    let error = |_| (format!("{:?} is not an address with a port", text.value), help);
    let address: SocketAddr = control.notes.valid(&text.span, text.value.parse().map_err(error))?;
    if !address.ip().is_loopback() {
        let warning = format!("{address} exposes peer and node details without authentication");
        control
            .notes
            .advice(&text.span, warning)
            .help("keep it on 127.0.0.1, or filter the port and set status_page = false");
    }
    Some(address)
}

/// Reads a link table. Also returns the TUN device name, which only `[inside]` can set.
fn link(file: &mut Reader<'_>, key: &'static str, base: &Path, example: &str) -> Option<(Link, String)> {
    let outside = key == "outside";
    let Some(mut table) = file.table(key) else {
        if !file.has(key) {
            file.missing(&format!("[{key}]"), &format!("[{key}]\n{example}"));
        }
        return None;
    };
    table.require("device", "device = \"eth0\"");
    let device = table.parse("device", device_name);
    let none_given = !table.has("address") || table.is_empty_list("address");
    let addresses = table.list("address", link_address);
    if outside && none_given {
        table
            .missing("address", "address = [\"192.0.2.1/24\"]   (service addresses, the same on every node)");
    }
    let addresses = addresses.unwrap_or_default();
    for (at, later) in addresses.iter().enumerate() {
        if addresses[..at].iter().any(|earlier| earlier.value.0 == later.value.0) {
            let text = format!("{} is listed twice", later.value.0);
            table.notes.error(Code::Conflict, &later.span, text);
        }
    }
    let announced = ipsec::limits::ADDITIONAL_ADDRESSES_MAX + 1;
    if let Some(excess) = addresses.get(announced).filter(|_| outside) {
        let text = format!("all addresses are served, but only {announced} are announced to MOBIKE clients");
        table.notes.advice(&excess.span, text);
    }
    let words = [
        ("announce", Steering::Announce),
        ("shared-mac", Steering::SharedMac),
        ("external", Steering::External),
        ("own", Steering::Own),
    ];
    let steering = table.word("steering", &words, &[]).map_or(Steering::Announce, |word| word.value);
    let is_own = steering == Steering::Own;
    if is_own && !outside {
        let text = "steering = \"own\" applies only to [outside]".to_owned();
        table.error(Code::Conflict, "steering", text).help("remove address and steering from [inside]");
    }
    let public =
        if outside { super::own_addresses::public(&mut table, is_own, &addresses) } else { Vec::new() };
    let tun = if outside { None } else { table.parse("tun", device_name) };
    let tun = tun.map_or(TUN.to_owned(), |name| name.value);
    let monitor = monitor(&mut table, &addresses);
    // Without a directory, the program would be searched in PATH.
    let hook = path(&mut table, "hook", &Path::new(".").join(base));
    if hook.is_some() && steering != Steering::Announce {
        table.error(
            Code::Conflict,
            "hook",
            "hook needs steering = \"announce\", the only mode with a holder",
        );
    }
    table.finish();
    let addresses =
        addresses.into_iter().map(|at| LinkAddress { ip: at.value.0, prefix: at.value.1 }).collect();
    Some((Link { device: primary_name(device?.value), addresses, steering, public, monitor, hook }, tun))
}

fn monitor(table: &mut Reader<'_>, service: &[Located<(IpAddr, u8)>]) -> Vec<IpAddr> {
    let listed = table.list("monitor", address).unwrap_or_default();
    if let Some(excess) = listed.get(MONITORED_MAX) {
        table.notes.error(
            Code::Value,
            &excess.span,
            format!("at most {MONITORED_MAX} addresses can be monitored"),
        );
    }
    for Located { value: ip, span } in &listed {
        if ip.is_unspecified()
            || ip.is_loopback()
            || ip.is_multicast()
            || service.iter().any(|it| it.value.0 == *ip)
        {
            let text = format!("{ip} is not the address of another host");
            table.notes.error(Code::Value, span, text).help("name a router or server that answers pings");
        }
    }
    listed.into_iter().map(|it| it.value).collect()
}

/// nftables and sysctl do not know a device's alternative names.
fn primary_name(name: String) -> String {
    ruleset::device_index(&name).and_then(ruleset::device_name).unwrap_or(name)
}

fn device_name(text: &str) -> Result<String, InvalidValue> {
    let fits = (1..=DEVICE_NAME_MAX).contains(&text.len())
        && !matches!(text, "." | "..")
        && text.bytes().all(|c| c.is_ascii_graphic() && !matches!(c, b'/' | b':' | b'%'));
    let help = format!("1 to {DEVICE_NAME_MAX} characters, as `ip link` shows them");
    if fits { Ok(text.to_owned()) } else { invalid(format!("{text:?} is not a valid device name"), help) }
}

pub(crate) fn path(table: &mut Reader<'_>, key: &'static str, base: &Path) -> Option<PathBuf> {
    let text = table.string(key)?;
    if text.value.is_empty() || text.value.contains('\0') {
        table.notes.error(Code::Value, &text.span, format!("{key} is not a valid path"));
        return None;
    }
    Some(base.join(text.value))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::found;

    const SMALL: &str = r#"
name = "edge-1"
advertise = "198.18.0.11:7400"
[outside]
device = "eth0"
address = ["192.0.2.1/24"]
[inside]
device = "eth1"
"#;

    fn parse(text: &str) -> (Option<NodeConfig>, Report) {
        NodeConfig::parse("node.toml", text, Path::new("/etc/pontoon"))
    }

    #[test]
    fn minimal_file_gets_defaults() {
        let (config, report) = parse(SMALL);
        assert_eq!(report.diagnostics, []);
        let config = config.unwrap();
        assert_eq!(config.data_dir, Path::new("/var/lib/pontoon"));
        assert_eq!(config.control_socket, Path::new("/run/pontoon/control.sock"));
        assert_eq!(config.http, Some(SocketAddr::from(([127, 0, 0, 1], 9477))));
        assert_eq!((config.storage_key, config.engine), (None, Engine::Wal));
        let Interfaces { outside, inside, tun } = config.interfaces.unwrap();
        assert_eq!(tun, "pontoon0");
        assert_eq!(config.timing, Timing::LAN);
        assert!(config.balance_by_load);
        assert_eq!(outside.steering, Steering::Announce);
        assert_eq!(outside.addresses, [LinkAddress { ip: "192.0.2.1".parse().unwrap(), prefix: 24 }]);
        assert_eq!(inside.addresses, []);
    }

    #[test]
    fn all_options_are_read() {
        let text = r#"
name      = "edge-1"
advertise = "198.18.0.11:7400"       # TCP and UDP
data_dir  = "data"

[control]
socket  = "/run/pontoon/control.sock"
http    = "off"

[storage]
key_file = "/etc/pontoon/storage.key"
log      = "sled"

[outside]
device   = "eth0"
address  = ["192.0.2.1/24", "2001:db8::1/64"]
steering = "announce"

[inside]
device   = "eth0"
address  = ["10.10.0.1/24"]
steering = "shared-mac"
tun      = "pontoon7"

[timing]
profile  = "ci"
adapt    = false

[balance]
by_load  = false
"#;
        let (config, report) = parse(text);
        assert_eq!(report.diagnostics, []);
        let config = config.unwrap();
        assert_eq!(config.data_dir, Path::new("/etc/pontoon/data"));
        assert_eq!(config.http, None);
        assert_eq!(config.storage_key.as_deref(), Some(Path::new("/etc/pontoon/storage.key")));
        assert_eq!(config.engine, Engine::Sled);
        assert!(!config.balance_by_load && !config.timing.adapts);
        let Interfaces { outside, inside, tun } = config.interfaces.unwrap();
        assert_eq!((tun.as_str(), config.timing.raft.profile), ("pontoon7", "ci"));
        assert_eq!(outside.addresses.len(), 2);
        assert_eq!((outside.steering, inside.steering), (Steering::Announce, Steering::SharedMac));
    }

    #[test]
    fn all_errors_are_reported_with_location() {
        let text = r#"name = "1"
advertize = "198.18.0.11:7400"
data_dir = 7
[control]
http = "localhost"
[storage]
log = "rocks"
[outside]
device = "a-name-that-is-too-long"
address = ["192.0.2.1", "192.0.2.1/33", "192.0.2.2/24", "192.0.2.2/24"]
steering = "shared-mac"
[inside]
device = "eth1"
steering = "anounce"
tun = "a/b"
[timing]
profile = "fast"
[extra]
"#;
        let (config, report) = parse(text);
        assert_eq!(config, None);
        assert_eq!(
            found(&report),
            [
                "1:1 missing: the file has no advertise",
                "1:8 value: \"1\" is not a valid node name",
                "2:1 unknown-key: unknown key advertize at the top level",
                "3:12 value: expected a string, found an integer",
                "5:8 value: \"localhost\" is not an address with a port",
                "7:7 value: \"rocks\" is not a valid value for log",
                "9:10 value: \"a-name-that-is-too-long\" is not a valid device name",
                "10:12 value: 192.0.2.1 has no prefix",
                "10:25 value: 192.0.2.1/33 is not a network",
                "10:57 conflict: 192.0.2.2 is listed twice",
                "14:12 value: \"anounce\" is not a valid value for steering",
                "15:7 value: \"a/b\" is not a valid device name",
                "17:11 value: \"fast\" is not a valid value for profile",
                "18:2 unknown-key: unknown key extra at the top level",
            ]
        );
        let help = |at: usize| report.diagnostics[at].help.clone().unwrap();
        assert_eq!(help(2), "did you mean advertise?");
        assert_eq!(help(10), "did you mean \"announce\"?");
        assert_eq!(help(5), "one of \"wal\", \"sled\"");
        assert_eq!(help(12), "one of \"lan\", \"wan\", \"ci\"");
    }

    #[test]
    fn syntax_errors_are_reported_with_other_errors() {
        let (config, report) = parse(&format!("{SMALL}\ntun = \nsteering = \"extern\"\n"));
        assert_eq!(config, None);
        let codes: Vec<_> = report.diagnostics.iter().map(|it| it.code).collect();
        assert!(codes.contains(&Code::Syntax) && codes.contains(&Code::Value), "{codes:?}");
        for broken in ["=", "[", "name = \"", "\0", "[outside]\n[outside]\n", "a.b = 1\na = 2"] {
            let (config, report) = parse(broken);
            assert!(config.is_none() && report.has_errors(), "{broken:?}");
            assert!(!report.render(false).is_empty());
        }
    }

    #[test]
    fn hook_needs_announce() {
        let inside = parse(&format!("{SMALL}hook = \"holder\"")).0.unwrap().interfaces.unwrap().inside;
        assert_eq!(inside.hook.unwrap(), Path::new("/etc/pontoon/holder"));
        let (config, report) = parse(&format!("{SMALL}hook = \"holder\"\nsteering = \"external\""));
        assert_eq!((config, report.diagnostics[0].code), (None, Code::Conflict));
    }

    #[test]
    fn witness_has_no_gateway_keys() {
        let (config, report) = parse(include_str!("../../dist/witness.toml"));
        assert_eq!(report.diagnostics, []);
        assert!(config.unwrap().is_witness());
        assert!(!parse(&format!("role = \"gateway\"{SMALL}")).0.unwrap().is_witness());

        let (config, report) = parse(&format!("role = \"witness\"\nworkers = 2{SMALL}[balance]\n"));
        assert_eq!(config, None);
        let lines: Vec<_> = report.diagnostics.iter().map(|it| (report.position(it).0, it.code)).collect();
        assert_eq!(lines, [2, 5, 8, 10].map(|line| (line, Code::Conflict)));
    }

    #[test]
    fn api_is_off_by_default_and_its_keys_must_fit() {
        let default = parse(SMALL).0.unwrap();
        assert!(default.api.is_none() && default.status_page);
        for (keys, errors) in [
            ("api = 'off'", 0),
            ("api = '[::]:9443'\napi_names = ['vpn.example.org', '2001:db8::1']", 0),
            ("api = '9443'", 1),
            ("api = '[::]:9443'\napi_names = ['vpn:9443']", 1),
            ("api = '[::]:9443'\napi_cert = 'a'", 1),
            ("api = '[::]:9443'\napi_cert = 'a'\napi_key = 'b'\napi_names = ['c']", 1),
            ("api_cert = 'a'\napi_key = 'b'", 0),
        ] {
            assert_eq!(parse(&format!("{SMALL}\n[control]\n{keys}\n")).1.errors(), errors, "{keys}");
        }
    }

    #[test]
    fn non_loopback_http_address_warns() {
        let (config, report) =
            parse(&SMALL.replace("[outside]", "[control]\nhttp = \"0.0.0.0:9477\"\n[outside]"));
        assert!(config.is_some());
        assert_eq!((report.errors(), report.warnings()), (0, 1));
    }
}
