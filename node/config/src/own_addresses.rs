//! Reads the keys of `node.toml` that belong to `steering = "own"`.

use std::net::IpAddr;

use super::networks::address;
use crate::diagnostic::Code;
use crate::model::Located;
use crate::reader::Reader;

/// Returns the address that peers dial for each of `addresses` of `[outside]`. It is empty in the other steering modes.
pub(crate) fn public(
    table: &mut Reader<'_>,
    is_own: bool,
    addresses: &[Located<(IpAddr, u8)>],
) -> Vec<IpAddr> {
    let listed = table.list("public", address).unwrap_or_default();
    if !is_own {
        if table.has("public") {
            table.error(Code::Conflict, "public", "public applies only with steering = \"own\"".to_owned());
        }
        return Vec::new();
    }
    for (at, later) in addresses.iter().enumerate() {
        if addresses[..at].iter().any(|earlier| earlier.value.0.is_ipv4() == later.value.0.is_ipv4()) {
            let text = "steering = \"own\" takes one address of each family".to_owned();
            table.notes.error(Code::Conflict, &later.span, text);
        }
    }
    for (at, Located { value: ip, span }) in listed.iter().enumerate() {
        let problem = if ip.is_unspecified() || ip.is_loopback() || ip.is_multicast() {
            "is not an address that peers can dial"
        } else if listed[..at].iter().any(|earlier| earlier.value.is_ipv4() == ip.is_ipv4()) {
            "is the second public address of its family"
        } else if addresses.iter().all(|own| own.value.0.is_ipv4() != ip.is_ipv4()) {
            "needs an entry of the same family in address"
        } else {
            continue;
        };
        table.notes.error(Code::Value, span, format!("{ip} {problem}"));
    }
    let dialled = |own: IpAddr| listed.iter().map(|it| it.value).find(|ip| ip.is_ipv4() == own.is_ipv4());
    addresses.iter().map(|own| dialled(own.value.0).unwrap_or(own.value.0)).collect()
}

#[cfg(test)]
mod tests {
    use crate::NodeConfig;

    #[test]
    fn public_address_replaces_the_own_one_of_its_family() {
        let (one, both) = ("'10.0.0.2/24'", "'2001:db8::2/64', '10.0.0.2/24'");
        for (address, outside, inside, dialled) in [
            (one, "steering = 'own'", "", Some("[10.0.0.2]")),
            (both, "steering = 'own'\npublic = ['192.0.2.1']", "", Some("[2001:db8::2, 192.0.2.1]")),
            (one, "public = ['192.0.2.1']", "", None),
            (one, "steering = 'own'\npublic = ['2001:db8::1']", "", None),
            (one, "steering = 'own'\npublic = ['192.0.2.1', '192.0.2.2']", "", None),
            (one, "steering = 'own'\npublic = ['0.0.0.0']", "", None),
            ("'10.0.0.2/24', '10.0.0.3/24'", "steering = 'own'", "", None),
            (one, "", "steering = 'own'", None),
        ] {
            let text = format!(
                "name = 'a'\nadvertise = '10.0.0.2:7400'\n[outside]\ndevice = 'eth0'\naddress = [{address}]\n\
                 {outside}\n[inside]\ndevice = 'eth0'\n{inside}\n"
            );
            let config = NodeConfig::parse("node.toml", &text, "/".as_ref()).0;
            assert_eq!(
                config.map(|it| format!("{:?}", it.dialled_addresses())).as_deref(),
                dialled,
                "{text}"
            );
        }
    }
}
