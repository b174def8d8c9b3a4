//! The text of the files that `pontoon setup` writes.

use node_api::variant_name;

use super::Mode;
use super::plan::{Access, Plan, Side};

pub fn node_toml(plan: &Plan) -> String {
    let first = quoted(&plan.advertise.to_string());
    let advertise = plan.second_path.map_or(first.clone(), |second| format!("[{first}, \"{second}\"]"));
    let mut text = format!(
        "# This machine's settings. After a change:  pontoon check node.toml; systemctl restart pontoon\n\
         name      = {}\n\
         advertise = {advertise}    # where the other nodes reach this one, over TCP and UDP\n",
        quoted(&plan.name),
    );
    let timing =
        plan.timing.as_ref().map(|it| format!("\n[timing]\nprofile = {}\n", quoted(it))).unwrap_or_default();
    let Some([outside, inside]) = &plan.sides else { return text + "role      = \"witness\"\n" + &timing };
    for (header, Side { device, address, mode }) in [
        ("[outside]    # towards the clients", outside),
        ("[inside]    # towards the protected networks", inside),
    ] {
        text += &format!("\n{header}\ndevice   = {}\n", quoted(device));
        if let Some((ip, prefix)) = address {
            let note = if *mode == Mode::Own { "this host's own" } else { "the same on every node" };
            text += &format!("address  = [\"{ip}/{prefix}\"]    # {note}\n");
        }
        if let Some(public) = plan.public.filter(|_| *mode == Mode::Own) {
            text += &format!("public   = [\"{public}\"]    # what clients dial\n");
        }
        text += &format!("steering = \"{}\"\n", variant_name(mode));
    }
    text + &timing
}

pub fn gateway_toml(Access { public_name, pool, networks, dns, snat }: &Access) -> String {
    let limit = "snat_connections = 10000    # of each client; 0 means no limit";
    let snat = snat.as_ref().map(|it| format!("\nsnat      = {}\n{limit}", quoted(it))).unwrap_or_default();
    let networks = list(networks);
    let dns = match dns.is_empty() {
        true => "# dns     = [\"10.0.0.53\"]".to_owned(),
        false => format!("dns       = {}", list(dns)),
    };
    let local = format!(
        "{{ id = \"{public_name}\", auth = \"cert\", cert = \"pki/{public_name}.pem\", key = \"pki/{public_name}.key\" }}"
    );
    format!(
        r#"# The cluster's settings. After a change:  pontoon config apply gateway.toml
version = 1

[pools.clients]
addresses = "{pool}"{snat}
{dns}

# With the key, `pontoon pki` issues and revokes certificates on any node.
[authorities.vpn]
file = "pki/ca.pem"
key  = "pki/ca.key"

# Users with passwords, from `pontoon user add`. Apple and Android devices and strongSwan use the "modern" algorithms by
# default. Windows does so with the script of `pontoon profile`.
[connections.users]
local  = {local}
remote = {{ id = "*", auth = "eap-mschapv2" }}
ike    = "modern"
pool   = "clients"
unique = "never"    # a user may connect several devices
max_tunnels = 10    # of each user; a further login replaces the longest silent one
[connections.users.children.net]
local_ts = {networks}
esp      = "modern"

# Users with certificates, from `pontoon pki issue`.
# [connections.certificates]
# local  = {local}
# remote = {{ id = "*", auth = "cert", authority = "vpn" }}
# pool   = "clients"
# unique = "never"
# max_tunnels = 10
# [connections.certificates.children.net]
# local_ts = {networks}
"#
    )
}

fn list<T: ToString>(items: &[T]) -> String {
    let items: Vec<String> = items.iter().map(|item| quoted(&item.to_string())).collect();
    format!("[{}]", items.join(", "))
}

/// A JSON string is also a TOML string.
fn quoted(text: &str) -> String {
    serde_json::Value::from(text).to_string()
}
