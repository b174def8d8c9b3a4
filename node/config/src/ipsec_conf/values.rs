//! Pure functions that translate `ipsec.conf` values to the syntax of `swanctl.conf`.

use crate::swanctl::list;

/// Returns true for an address or an identity that stands for any.
pub fn is_any(text: &str) -> bool {
    matches!(text, "%any" | "%any4" | "%any6" | "%defaultroute" | "0.0.0.0" | "::")
}

/// Translates `left` or `right`. The prefix `%`, like `allows_any`, admits any address besides the named ones.
pub fn hosts(text: &str, allows_any: bool) -> String {
    let named = text.trim_start_matches('%');
    match text {
        "%defaultroute" => "%any".to_owned(),
        _ if is_any(text) => if allows_any { "%any" } else { text }.to_owned(),
        _ if allows_any || named != text => format!("{named},0.0.0.0/0,::/0"),
        _ => text.to_owned(),
    }
}

/// Translates `ike` or `esp`. The default proposals follow, unless the list ends with `!`.
pub fn proposals(text: &str) -> String {
    text.strip_suffix('!').map_or_else(|| format!("{text},default"), str::to_owned)
}

/// Translates `leftsubnet` with `leftprotoport`, which supplies the protocol and port that a subnet does not name.
pub fn selectors(subnets: Option<&str>, protoport: Option<&str>) -> String {
    fn split(text: &str) -> (&str, &str) {
        text.split_once('/').unwrap_or((text, ""))
    }
    let (common_protocol, common_port) = split(protoport.unwrap_or_default());
    let selector = |entry: &str| {
        let (network, own) = entry.strip_suffix(']').and_then(|it| it.split_once('[')).unzip();
        let network = network.unwrap_or(entry).replace("%dynamic", "dynamic");
        let (protocol, port) = own.map_or((common_protocol, common_port), split);
        let protocol = if matches!(protocol, "" | "%any") { "0" } else { protocol };
        match (protocol, if port.is_empty() { common_port } else { port }) {
            ("0", "" | "%any") => network,
            (_, "" | "%any") => format!("{network}[{protocol}]"),
            (_, port) => format!("{network}[{protocol}/{}]", port.trim_start_matches('%')),
        }
    };
    list(subnets.unwrap_or("%dynamic")).into_iter().map(selector).collect::<Vec<_>>().join(",")
}

pub fn integer(text: &str) -> Result<u64, &'static str> {
    text.parse().map_err(|_| "write a decimal number without a unit")
}

pub fn seconds(text: &str) -> Result<u64, &'static str> {
    let units = [('s', 1), ('m', 60), ('h', 3_600), ('d', 86_400)];
    let (number, factor) = units
        .into_iter()
        .find_map(|(unit, factor)| Some((text.strip_suffix(unit)?, factor)))
        .unwrap_or((text, 1));
    integer(number).ok().and_then(|n| n.checked_mul(factor)).ok_or("write a number and s, m, h or d: 30s")
}

/// Returns the point `margin` before `limit`, or the limit itself if the margin leaves nothing of it.
pub fn before(limit: u64, margin: u64) -> u64 {
    if margin < limit { limit - margin } else { limit }
}
