//! The part of `source_check` that stays in force after a stop or crash, and on a kernel that refuses that check.
//!
//! ```text
//!   forwarded from the outside device, and not into the TUN:
//!     an ICMP error ───────────────────────────────────────────────> as `quotes` decides
//!     from a pool or routed network, unless to a published port ───> drop
//!     to a source of a default route into a tunnel, unless direct ─> drop
//! ```
//!
//! The table has no owner. Only a daemon with a configuration changes it, and it is not saved for the next boot.

use std::io;

use node_io::nftables::Expression::{Accept, Drop, Goto, In, NotIn};
use node_io::nftables::{Change, Expression, Hook, SetKind, Table};

use super::Config;
use super::guard::{FAMILIES, Policy, read_sets, remove_table};
use super::published::PublishedPorts;
use super::quotes::Quotes;
use super::ranges::Ranges;

const TABLE: &str = "pontoon_source_guard";
const FORWARD: &str = "forward";
const OUTSIDE: &str = "outside";
/// By family.
const PROTECTED: [&str; 2] = ["protected4", "protected6"];
const DIRECT: [&str; 2] = ["direct4", "direct6"];

/// What the table contains.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Sources {
    protected: Ranges,
    /// The sources that may arrive in clear.
    direct: Ranges,
    default_sources: Ranges,
    quotes: Quotes,
    published: Option<PublishedPorts>,
}

impl Sources {
    pub(super) fn new(policy: &Policy, quotes: Quotes, published: Option<PublishedPorts>) -> Sources {
        Sources {
            protected: policy.protected.clone(),
            direct: policy.direct_output.clone(),
            default_sources: policy.default_sources.clone(),
            quotes,
            published,
        }
    }
}

/// Keeps the kernel's table equal to `Sources`.
#[derive(Debug, Default)]
pub(super) struct SourceGuard {
    /// The content last written, and the kernel's description of the rules at that time.
    written: Option<(Sources, Vec<Vec<u8>>)>,
}

impl SourceGuard {
    /// Deletes the table if it exists.
    pub(super) fn remove() -> io::Result<()> {
        remove_table(TABLE)
    }

    /// Writes the table unless the kernel has it. Without `sources`, deletes it.
    pub(super) fn enforce(&mut self, config: &Config, sources: Option<Sources>) -> io::Result<()> {
        let Some(sources) = sources else {
            self.written = None;
            return SourceGuard::remove();
        };
        let mut table = Table::persistent(TABLE)?;
        let written = self.written.as_ref().filter(|(written, _)| *written == sources);
        let is_intact = written.is_some_and(|(_, rules)| {
            table.describe(&[FORWARD]).is_ok_and(|found| found == *rules)
                && read_sets(&mut table, PROTECTED).is_ok_and(|found| found == sources.protected)
                && read_sets(&mut table, DIRECT).is_ok_and(|found| found == sources.direct)
        });
        if !is_intact {
            table.replace(&content(config, &sources))?;
            if written.is_some() {
                tracing::warn!(table = TABLE, "restored the nftables guard against forged sources");
            }
            self.written = Some((sources, table.describe(&[FORWARD])?));
        }
        Ok(())
    }
}

fn content(config: &Config, sources: &Sources) -> Vec<Change> {
    let rule = |chain, parts: &[&[Expression]]| Change::Rule { chain, expressions: parts.concat() };
    let from_outside = Expression::device(libc::NFT_META_IIFNAME, &config.outside.device);
    let into_tunnel = Expression::device(libc::NFT_META_OIFNAME, &config.tun);
    let mut content = vec![
        Change::Chain { name: FORWARD, hook: Hook::Forward },
        Change::Target { name: OUTSIDE },
        rule(FORWARD, &[&from_outside, &[Goto(OUTSIDE)]]),
    ];
    content.extend(sources.quotes.rules(OUTSIDE, &[Drop]));
    content.push(rule(OUTSIDE, &[&into_tunnel, &[Accept]]));
    let mut last = Vec::new();
    for ((family, protected), direct) in FAMILIES.iter().zip(PROTECTED).zip(DIRECT) {
        for (name, ranges) in [(protected, &sources.protected), (direct, &sources.direct)] {
            content.push(Change::Set { name, key: family.key, value: None, kind: SetKind::Intervals });
            content.push(Change::Put { set: name, elements: family.elements(ranges) });
        }
        let drops_unless_direct = [family.source.clone(), NotIn(direct), Drop];
        for to in family.within(&family.destination, &sources.default_sources) {
            content.push(rule(OUTSIDE, &[&family.matches(), &to, &drops_unless_direct]));
        }
        let is_protected = [family.source.clone(), In(protected)];
        last.push(rule(OUTSIDE, &[&family.matches(), &is_protected, &drops_unless_direct]));
    }
    content.extend(sources.published.iter().flat_map(|it| it.rules(config, OUTSIDE)));
    content.extend(last);
    content
}
