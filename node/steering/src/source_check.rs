//! Drops cleartext from the outside that poses as a tunnel's peer, or as a protected host towards one (RFC 4301, 5.2).
//!
//! ```text
//!   forwarded from the outside device:
//!     an ICMP error ────────────────────> as `quotes` decides
//!   and if that device has no route to the source:
//!     a reply to another node's `snat` ─> accept      the owner's connection tracking checks it
//!     anything else into the TUN ───────> count, drop
//!     to a port that the host publishes ─> as `published` decides
//!     from an address behind a tunnel ──> count, drop
//! ```
//!
//! The table ends with the process. The blackhole routes then drop packets into the tunnels, and `source_guard` those from
//! the pools and the routed networks.

use std::io;
use std::time::{Duration, Instant};

use ipsec::policy::snat::ALIASES;
use node_io::nftables::Expression::{Accept, AtLeast, AtMost, Count, Goto, In, Is, ReversePath};
use node_io::nftables::{Change, Expression, Hook, SetKind, Table};

use super::Config;
use super::guard::FAMILIES;
use super::published::PublishedPorts;
use super::quotes::Quotes;
use super::ranges::{Ranges, octets};

const TABLE: &str = "pontoon_sources";
const FORWARD: &str = "forward";
const INPUT: &str = "input";
const OUTSIDE: &str = "outside";
const COUNTER: &str = "forged";
/// By family.
const TUNNELLED: [&str; 2] = ["tunnelled4", "tunnelled6"];

const RETRY_INTERVAL: Duration = Duration::from_secs(10);

/// What happens to a packet that fails the check.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ForgedSource {
    #[default]
    Ignore,
    Count,
    Drop,
}

/// Keeps the kernel's table up to date, and reads its counter.
#[derive(Debug, Default)]
pub(super) struct SourceCheck {
    /// The arguments of the last `enforce`, also if the kernel has refused them.
    enforced: (ForgedSource, Ranges, Quotes, Option<PublishedPorts>),
    table: Option<Table>,
    /// The time of the last write, if it has failed.
    failed_at: Option<Instant>,
    /// The counter's value at the last read, and the packets that `take_count` has not returned yet.
    counter: u64,
    untaken: u64,
}

impl SourceCheck {
    /// `tunnelled` are the addresses that are routed into the TUN. A device that carries both sides cannot be checked.
    pub(super) fn enforce(
        &mut self,
        config: &Config,
        action: ForgedSource,
        tunnelled: &Ranges,
        quotes: &Quotes,
        published: Option<&PublishedPorts>,
    ) {
        let known = &self.enforced;
        let is_same =
            (known.0, &known.1, &known.2, known.3.as_ref()) == (action, tunnelled, quotes, published);
        let is_retry = self.failed_at.is_some_and(|at| at.elapsed() >= RETRY_INTERVAL);
        if is_same && !is_retry || config.outside.device == config.inside.device {
            return;
        }
        self.enforced = (action, tunnelled.clone(), quotes.clone(), published.cloned());
        self.untaken = self.take_count().unwrap_or_default();
        self.counter = 0;
        let has_failed = self.failed_at.take().is_some();
        // The kernel deletes the table when its socket is closed.
        let table = self.table.take();
        if action == ForgedSource::Ignore {
            return;
        }
        let written = table.map_or_else(|| Table::owned(TABLE), Ok).and_then(|mut table| {
            table.replace(&content(config, action, tunnelled, quotes, published))?;
            Ok(table)
        });
        match written {
            Ok(table) => self.table = Some(table),
            Err(error) => {
                if !has_failed {
                    tracing::warn!(%error, "cannot check the source of packets from the outside");
                }
                self.failed_at = Some(Instant::now());
            }
        }
    }

    /// Returns the number of packets that have failed the check since the last call.
    pub(super) fn take_count(&mut self) -> io::Result<u64> {
        if let Some(table) = &mut self.table {
            let counter = table.count(COUNTER)?.packets;
            self.untaken += counter.saturating_sub(self.counter);
            self.counter = counter;
        }
        Ok(std::mem::take(&mut self.untaken))
    }
}

pub(super) fn content(
    config: &Config,
    action: ForgedSource,
    tunnelled: &Ranges,
    quotes: &Quotes,
    published: Option<&PublishedPorts>,
) -> Vec<Change> {
    let from_outside = Expression::device(libc::NFT_META_IIFNAME, &config.outside.device);
    let into_tunnel = Expression::device(libc::NFT_META_OIFNAME, &config.tun);
    let verdict = if action == ForgedSource::Drop { Expression::Drop } else { Accept };
    let counted = [Count(COUNTER), verdict];
    let fails = [&[ReversePath, Is(vec![0; 4])], &counted[..]].concat();
    let rule = |parts: &[&[Expression]]| Change::Rule { chain: OUTSIDE, expressions: parts.concat() };
    let mut content = vec![
        Change::Counter { name: COUNTER },
        Change::Chain { name: FORWARD, hook: Hook::EarlyForward },
        Change::Target { name: OUTSIDE },
        Change::Rule { chain: FORWARD, expressions: [&from_outside[..], &[Goto(OUTSIDE)]].concat() },
    ];
    content.extend(quotes.rules(OUTSIDE, &counted));
    content.push(Change::Chain { name: INPUT, hook: Hook::Input(libc::NF_IP_PRI_MANGLE) });
    content.extend(quotes.own_rules(INPUT, &from_outside, &counted));
    for (family, name) in FAMILIES.iter().zip(TUNNELLED) {
        content.push(Change::Set { name, key: family.key, value: None, kind: SetKind::Intervals });
        content.push(Change::Put { set: name, elements: family.elements(tunnelled) });
    }
    let [ipv4, _] = &FAMILIES;
    let is_alias =
        [ipv4.destination.clone(), AtLeast(octets(ALIASES.first())), AtMost(octets(ALIASES.last()))];
    content.push(rule(&[&into_tunnel, &ipv4.matches(), &is_alias, &[Accept]]));
    content.push(rule(&[&into_tunnel, &fails]));
    content.extend(published.iter().flat_map(|it| it.rules(config, OUTSIDE)));
    for (family, name) in FAMILIES.iter().zip(TUNNELLED) {
        content.push(rule(&[&family.matches(), &[family.source.clone(), In(name)], &fails]));
    }
    content
}
