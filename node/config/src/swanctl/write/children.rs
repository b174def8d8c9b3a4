//! Translates `children`: selectors, lifetimes and start actions, and the kernel policies that pontoon has no
//! equivalent for.

use std::collections::HashMap;
use std::ops::Range;

use ipsec::policy::Selector;

use super::connection::{REKEY_S_MIN, remote_addresses};
use super::output::string;
use super::{Names, Writer, children_of};
use crate::diagnostic::{Code, InvalidValue, invalid};
use crate::networks;
use crate::swanctl::grammar::Section;
use crate::swanctl::proposals::Protocol;
use crate::swanctl::values::{addresses, bytes, duration, is_yes, list, method, seconds, selector};

const DYNAMIC: &str = "dynamic";
/// The smallest volume between rekeys that `gateway.toml` allows.
const REKEY_BYTES_MIN: u64 = 1 << 20;
/// The keys that tie a child to packet marks or to an XFRM interface.
const MARKS: [&str; 4] = ["mark_in", "mark_out", "if_id_in", "if_id_out"];

/// Local and remote selectors.
type Reach = [Vec<Selector>; 2];

/// In ascending order of eagerness.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Action {
    None,
    Trap,
    Start,
}

impl Action {
    fn parse(text: &str) -> Result<Action, InvalidValue> {
        text.split('|').try_fold(Action::None, |all, word| match word.trim().to_ascii_lowercase().as_str() {
            "start" | "restart" => Ok(Action::Start),
            "trap" | "route" | "hold" => Ok(all.max(Action::Trap)),
            "none" | "clear" => Ok(all),
            _ => invalid(format!("{word:?} is not a valid action"), "none, trap or start"),
        })
    }

    fn word(self) -> &'static str {
        match self {
            Action::None => "none",
            Action::Trap => "trap",
            Action::Start => "always",
        }
    }
}

/// Returns false for a pass or drop policy.
pub(super) fn is_tunnel(child: &Section) -> bool {
    !child
        .value("mode")
        .is_some_and(|mode| ["pass", "drop"].iter().any(|word| word.eq_ignore_ascii_case(&mode.text)))
}

fn tunnels_of(connection: &Section) -> impl Iterator<Item = &(String, Section)> {
    children_of(connection).filter(|(_, child)| is_tunnel(child))
}

/// Returns the entries of `local_ts` or `remote_ts` in `gateway.toml` syntax.
fn selectors(child: &Section, key: &str) -> Vec<String> {
    list(child.value(key).map_or(DYNAMIC, |value| &value.text)).into_iter().map(selector).collect()
}

impl Writer<'_> {
    /// Returns the start action of each tunnel. Version 1 has one per connection, which is written here.
    pub(super) fn starts(&mut self, connection: &Section) -> Vec<(Action, Range<usize>)> {
        let by_eap =
            connection.suffixed("remote").any(|(_, side)| method(side.value("auth")).starts_with("eap"));
        let is_host = |entry: &String| {
            !entry.contains('/') && networks::selector(entry).map_or(true, |it| it.start == it.end)
        };
        let responds_only = by_eap
            || connection.value("pools").is_some()
            || !remote_addresses(connection).iter().any(is_host);
        let mut starts = Vec::new();
        for (_, child) in tunnels_of(connection) {
            let [start, dpd, close] = ["start_action", "dpd_action", "close_action"].map(|key| {
                let value = child.value(key)?;
                self.out.implies([value]);
                Some((key, self.parsed(value, Action::parse)?, value.span.clone()))
            });
            let (mut action, at) =
                start.map_or((Action::None, child.span.clone()), |(_, action, at)| (action, at));
            if responds_only && action != Action::None {
                let [pools, hosts] = ["pools", "remote_addrs"].map(|key| self.notes.key(key, &at));
                let help = format!(
                    "a connection with {pools}, with EAP or without a host in {hosts} waits for its peers"
                );
                self.notes.ignored(&at, "start_action").help(help);
                action = Action::None;
            }
            for (key, _, at) in [dpd, close].into_iter().flatten().filter(|(_, again, _)| *again > action) {
                let start = self.notes.key("start_action", &at);
                let help = format!("{start} alone decides whether a closed child is started again");
                self.notes.ignored(&at, key).help(help);
            }
            starts.push((action, at));
        }
        let eager =
            starts.iter().max_by_key(|(action, _)| *action).filter(|(action, _)| *action != Action::None);
        if let Some((most, at)) = eager.filter(|_| !self.is_v2()) {
            self.out.text("start", most.word(), at);
            if starts.iter().any(|(action, _)| action != most) {
                let key = self.notes.key("start_action", at);
                self.differs_in_v1(at, &format!("{key} applies to all children of the connection"));
            }
        }
        starts
    }

    pub(super) fn children(&mut self, name: &str, connection: &Section, starts: Vec<(Action, Range<usize>)>) {
        if starts.is_empty() {
            let help = "add  children { net { local_ts = 10.10.0.0/24 } }";
            self.notes.error(Code::Missing, &connection.span, "the connection has no children").help(help);
        }
        // `check_shunts` names these as a whole.
        for (_, shunt) in children_of(connection).filter(|(_, child)| !is_tunnel(child)) {
            self.out.implies(shunt.values.iter().map(|(_, value)| value));
        }
        let mut names = Names::default();
        for ((child_name, child), (action, at)) in tunnels_of(connection).zip(starts) {
            self.out.table(&["connections", name, "children", &names.assign(child_name)], &child.span);
            self.selectors(connection, child);
            self.proposals(Protocol::Esp, child);
            self.lifetimes(child);
            if action != Action::None && self.is_v2() {
                self.out.text("start", action.word(), &at);
            }
        }
    }

    fn selectors(&mut self, connection: &Section, child: &Section) {
        for key in ["local_ts", "remote_ts"] {
            let at = child.value(key).map_or(&child.span, |value| &value.span);
            let all = selectors(child, key);
            let is_default = all == [DYNAMIC];
            let is_lease = is_default && key == "remote_ts" && connection.value("pools").is_some();
            if !is_lease
                && all.iter().any(|entry| entry.starts_with(DYNAMIC))
                && !self.require_v2(at, &format!("a dynamic {}", self.notes.key(key, at)))
            {
                continue;
            }
            if key == "remote_ts"
                && is_route_based(connection, child)
                && (self.is_v2() || lacks_policies(child))
            {
                let help = "run `pontoon config import`, and list the networks behind the peer in this child's \
                            routes; a spare tunnel gets the same routes and a larger number as its priority";
                let text = "the routes of this route-based tunnel are not in the file";
                self.notes.error(Code::Missing, at, text).help(help);
            }
            match is_default {
                true => self.out.implies(child.value(key)),
                false => self.out.list(key, all, at),
            }
        }
    }

    fn lifetimes(&mut self, child: &Section) {
        let time = self.soft_limit(child, ["rekey_time", "life_time"], seconds).map(|(time, at)| {
            (("after", string(duration(self.at_least(time, REKEY_S_MIN, "seconds", at)))), at)
        });
        let volume = self.soft_limit(child, ["rekey_bytes", "life_bytes"], bytes).map(|(volume, at)| {
            (("bytes", string(format!("{}B", self.at_least(volume, REKEY_BYTES_MIN, "bytes", at)))), at)
        });
        if let Some(&(_, at)) = time.as_ref().or(volume.as_ref()) {
            self.out.inline("rekey", time.into_iter().chain(volume).map(|(entry, _)| entry).collect(), at);
        }
    }

    /// Returns when to rekey. As in strongSwan, the default is ten elevenths of the hard limit.
    fn soft_limit<'s>(
        &mut self,
        child: &'s Section,
        [soft, hard]: [&str; 2],
        parse: fn(&str) -> Result<u64, InvalidValue>,
    ) -> Option<(u64, &'s Range<usize>)> {
        self.out.implies(child.value(soft).or(child.value(hard)));
        let Some(value) = child.value(soft) else {
            let value = child.value(hard)?;
            return self.parsed(value, parse).map(|limit| (limit - limit / 11, &value.span));
        };
        if let Some(value) = child.value(hard) {
            self.notes.ignored(&value.span, hard).help(format!("the hard limit follows from {soft}"));
        }
        Some((self.parsed(value, parse)?, &value.span))
    }

    /// Rejects tunnels between the same networks that only marks or interfaces keep apart.
    pub(super) fn check_marks(&mut self, connections: &Section) {
        let mut seen = HashMap::new();
        for (_, connection) in &connections.sections {
            for (_, child) in tunnels_of(connection) {
                let remote = selectors(child, "remote_ts");
                if remote.iter().all(|entry| entry.starts_with(DYNAMIC)) || is_route_based(connection, child)
                {
                    continue;
                }
                let own = marks(connection, child);
                if *seen.entry((selectors(child, "local_ts"), remote)).or_insert(own) != own {
                    let text =
                        "tunnels between the same networks cannot be told apart by marks or interfaces";
                    let help = format!(
                        "if one is the spare of the other, run `pontoon config import` and give each a priority; \
                         otherwise give each its own {}",
                        self.either_selector(&child.span)
                    );
                    self.unfaithful(&child.span, text, &help);
                }
            }
        }
    }

    fn either_selector(&self, at: &Range<usize>) -> String {
        ["local_ts", "remote_ts"].map(|key| self.notes.key(key, at)).join(" or ")
    }

    /// Pass and drop policies are left out where that changes nothing.
    pub(super) fn check_shunts(&mut self, connections: &Section, pools: &Section) {
        let all = || connections.sections.iter().map(|(_, connection)| connection);
        let mut tunnels: Option<Vec<(&str, Reach)>> = None;
        for connection in all() {
            for (name, shunt) in children_of(connection).filter(|(_, child)| !is_tunnel(child)) {
                let start = shunt.value("start_action").and_then(|value| self.parsed(value, Action::parse));
                let ignored = format!("the policy {name:?} is left out");
                if start.is_none_or(|action| action == Action::None) {
                    let start = self.notes.or_ipsec_conf("start_action", "auto=route");
                    let help = format!("without {start}, strongSwan does not install it either");
                    self.notes.advice(&shunt.span, ignored).help(help);
                    continue;
                }
                if shunt.value("mode").is_some_and(|mode| mode.text.eq_ignore_ascii_case("drop")) {
                    let text = "drop policies are not supported";
                    self.notes.error(Code::NotBuilt, &shunt.span, text).help("use a firewall rule");
                    continue;
                }
                let tunnels = tunnels.get_or_insert_with(|| {
                    let each = all()
                        .flat_map(|connection| tunnels_of(connection).map(move |child| (connection, child)));
                    each.map(|(connection, (name, child))| (name.as_str(), reach(connection, child, pools)))
                        .collect()
                });
                let passed = reach(connection, shunt, pools);
                let meet = |(a, b): (&Vec<Selector>, &Vec<Selector>)| {
                    a.iter().any(|a| b.iter().any(|b| a.intersect(b).is_some()))
                };
                let met = || tunnels.iter().filter(|(_, tunnel)| tunnel.iter().zip(&passed).all(meet));
                match met().find(|(_, tunnel)| !stays_local(&passed[1], tunnel)) {
                    None if met().next().is_some() => self.notes.advice(&shunt.span, ignored).help(
                        "traffic to the tunnel's own local network follows the host's more specific route to it",
                    ),
                    None => self.notes.advice(&shunt.span, ignored).help("no tunnel would take its traffic"),
                    Some((tunnel, _)) => {
                        let text = format!(
                            "the pass policy {name:?} cannot exempt traffic from the tunnel {tunnel:?}"
                        );
                        let help =
                            format!("narrow the tunnel's {} instead", self.either_selector(&shunt.span));
                        self.notes.error(Code::NotBuilt, &shunt.span, text).help(help);
                    }
                }
            }
        }
    }
}

/// Returns whether the `destinations` that a tunnel matches are in one of its own local networks. That network must be
/// narrower than the remote ones, so that its route takes precedence.
fn stays_local(destinations: &[Selector], [local, remote]: &Reach) -> bool {
    let addresses = |it: &Selector| Selector::addresses(it.start, it.end);
    let is_narrower = |own: &Selector| !remote.iter().any(|routed| own.covers(&addresses(routed)));
    let mut matched =
        destinations.iter().filter(|it| remote.iter().any(|routed| routed.intersect(it).is_some()));
    matched.all(|it| local.iter().map(addresses).any(|own| own.covers(&addresses(it)) && is_narrower(&own)))
}

/// With marks, an XFRM interface or `policies = no`, routes outside the file decide what enters a tunnel for all addresses.
fn is_route_based(connection: &Section, child: &Section) -> bool {
    (lacks_policies(child) || marks(connection, child).iter().any(Option::is_some))
        && selectors(child, "remote_ts").iter().any(|entry| entry.ends_with("/0") || entry.contains("/0["))
}

fn lacks_policies(child: &Section) -> bool {
    child.value("policies").is_some_and(|value| !is_yes(&value.text))
}

/// Returns the values of `MARKS` that apply to a child.
fn marks<'s>(connection: &'s Section, child: &'s Section) -> [Option<&'s str>; 4] {
    let value = |key| child.value(key).or(connection.value(key)).map(|value| value.text.as_str());
    MARKS.map(|key| value(key).filter(|text| !matches!(*text, "0" | "0/0x00000000")))
}

/// Returns all local and all remote traffic that a child may ever match. What is not known counts as everything.
fn reach(connection: &Section, child: &Section, pools: &Section) -> Reach {
    let everything =
        || ["0.0.0.0/0", "::/0"].iter().filter_map(|all| networks::selector(all).ok()).collect::<Vec<_>>();
    let parse = |text: &String| networks::selector(text).map_or_else(|_| everything(), |one| vec![one]);
    let peers: Vec<String> = match connection.value("pools") {
        Some(names) => {
            let ranges = list(&names.text).into_iter().filter_map(|name| pools.section(name)?.value("addrs"));
            ranges.map(|value| addresses(&value.text)).collect()
        }
        None => remote_addresses(connection),
    };
    let remote =
        selectors(child, "remote_ts").into_iter().flat_map(|entry| match entry.strip_prefix(DYNAMIC) {
            Some(ports) if !peers.is_empty() => peers.iter().map(|peer| format!("{peer}{ports}")).collect(),
            _ => vec![entry.clone()],
        });
    [
        selectors(child, "local_ts").iter().flat_map(parse).collect(),
        remote.flat_map(|entry| parse(&entry)).collect(),
    ]
}
