//! Connects with a PSK and inner addresses, then pings, downloads and uploads over inner IPv4 and IPv6, with a pairwise
//! selection of all suites.
//!
//! The client offers one suite at a time and the gateway accepts all, so each row shows that the suite was parsed,
//! selected and works in both directions.

pub(crate) mod legacy_algorithms;
pub(crate) mod same_address;

use crate::prelude::*;

scenarios! {
    /// connect, ping, 256 MiB down and up, AES-GCM
    "connect::gcm" => |env| large_transfer(env, IKE, ESP),
    /// connect, ping and transfer with ChaCha20-Poly1305 and Curve25519
    "connect::chacha" => |env| large_transfer(env, "chacha20poly1305-prfsha256-x25519", "chacha20poly1305"),
    /// the first packets after connecting arrive, twenty times
    "connect::concurrent" => at_once,
    /// every pair of IKE cipher, PRF, group, ESP suite and family
    "connect::suites" => suites,
}

fn large_transfer(env: &TestEnv, ike: &str, esp: &str) -> Result {
    let gateway = Gateway::with_suites(ike, esp);
    let connected = Connected::with(env, &gateway, &Connection::client(ALICE).suites(ike, esp))?;
    let sa = connected.client.only_sa(ALICE)?;
    ensure!(sa.virtual_addresses.len() == 2, "inner addresses {:?}", sa.virtual_addresses);
    for ipv6 in [false, true] {
        measure_transfers(env, &connected.world, ipv6, if ipv6 { 16 * MIB } else { 256 * MIB })?;
    }
    let ours = connected.node.only_sa()?;
    ensure!(ours["peer_id"] == ALICE, "the peer is {}", ours["peer_id"]);
    ensure!(ours["spi_i"] == sa.spi_i, "the gateway shows SPI {}, the client {}", ours["spi_i"], sa.spi_i);
    Ok(())
}

/// No packet may be lost between the IKE_AUTH response and the complete installation of the SA.
fn at_once(env: &TestEnv) -> Result {
    let connected = Connected::without_tunnel(env, &Gateway::default())?;
    for number in 0..20 {
        connected.client.initiate(ALICE)?;
        connected.ping().context(format!("connection {number}"))?;
        connected.client.terminate(ALICE)?;
    }
    Ok(())
}

fn suites(env: &TestEnv) -> Result {
    let rows = pairwise(&[CIPHERS.len(), PRFS.len(), GROUPS.len(), ESPS.len(), 2]);
    let names: Vec<(String, &str, bool)> = rows
        .iter()
        .map(|row| {
            let ike = format!("{}-{}-{}", CIPHERS[row[0]], PRFS[row[1]], GROUPS[row[2]]);
            (ike, ESPS[row[3]], row[4] == 1)
        })
        .collect();
    let gateway = Gateway {
        ike: names.iter().map(|(ike, ..)| ike.clone()).collect(),
        esp: ESPS.iter().map(|esp| (*esp).to_owned()).collect(),
        ..Gateway::default()
    };
    let connected = Connected::without_tunnel(env, &gateway)?;
    for (ike, esp, ipv6) in &names {
        let row = format!("{ike} / {esp} / {}", if *ipv6 { "IPv6" } else { "IPv4" });
        let one = || -> Result {
            connected.client.connect(&Connection::client(ALICE).suites(ike, esp))?;
            connected.world.ping(server(*ipv6), 2)?;
            transfer_both_ways(&connected.world.client, server(*ipv6), 2 * MIB)?;
            connected.client.terminate(ALICE)
        };
        one().context(row)?;
    }
    env.note(format_args!("{} combinations", names.len()));
    Ok(())
}

const CIPHERS: &[&str] =
    &["aes128gcm16", "aes256gcm16", "chacha20poly1305", "aes128-sha256", "aes256-sha384", "aes256-sha512"];
const PRFS: &[&str] = &["prfsha256", "prfsha384", "prfsha512"];
const GROUPS: &[&str] = &["x25519", "ecp256", "ecp384", "modp2048", "modp3072", "modp4096"];
const ESPS: &[&str] = &[
    "aes128gcm16",
    "aes256gcm16",
    "chacha20poly1305",
    "aes128-sha256",
    "aes256-sha256",
    "aes128-sha384",
    "aes256-sha512",
];

/// Greedily builds a small set of rows that covers every pair of values from different columns.
fn pairwise(sizes: &[usize]) -> Vec<Vec<usize>> {
    let mut missing = std::collections::BTreeSet::new();
    for (a, &size_a) in sizes.iter().enumerate() {
        for (b, &size_b) in sizes.iter().enumerate().skip(a + 1) {
            missing.extend((0..size_a).flat_map(|x| (0..size_b).map(move |y| (a, x, b, y))));
        }
    }
    let mut rows = Vec::new();
    while let Some(&(a, x, b, y)) = missing.first() {
        let mut row: Vec<Option<usize>> = vec![None; sizes.len()];
        (row[a], row[b]) = (Some(x), Some(y));
        for column in 0..sizes.len() {
            if row[column].is_some() {
                continue;
            }
            // Pick the value that covers the most missing pairs with the columns chosen so far.
            let gain = |value: usize| {
                let chosen = row.iter().enumerate().filter_map(|(at, chosen)| Some((at, (*chosen)?)));
                chosen
                    .filter(|&(at, other)| {
                        let pair =
                            if at < column { (at, other, column, value) } else { (column, value, at, other) };
                        missing.contains(&pair)
                    })
                    .count()
            };
            let spread = rows.len();
            row[column] =
                (0..sizes[column]).max_by_key(|&value| (gain(value), (value + spread) % sizes[column]));
        }
        let row: Vec<usize> = row.into_iter().flatten().collect();
        missing.retain(|&(a, x, b, y)| row[a] != x || row[b] != y);
        rows.push(row);
    }
    rows
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pairwise_covers_every_pair() {
        let sizes = [6, 3, 6, 7, 2];
        let rows = pairwise(&sizes);
        assert!(rows.len() < 60, "{} rows", rows.len());
        for a in 0..sizes.len() {
            for b in a + 1..sizes.len() {
                for (x, y) in (0..sizes[a]).flat_map(|x| (0..sizes[b]).map(move |y| (x, y))) {
                    assert!(
                        rows.iter().any(|row| row[a] == x && row[b] == y),
                        "no row has {a}={x} and {b}={y}"
                    );
                }
            }
        }
    }
}
