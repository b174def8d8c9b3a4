//! Evaluates the demo's observations and formats the summary.
//!
//! The demo succeeds if the file is intact, the SA is unchanged, no sequence number or IV repeats, the nodes' states
//! agree, and a drain loses no probe. The length of the gap is reported but not checked.

use node_api::error::UserError;
use node_api::output::{Rows, counted};
use node_api::{IkeSa, rows};
use node_config::units::grouped;
use serde::{Deserialize, Serialize};

use super::gateway::Handover;
use super::protocol::{Done, Resumed, Up};

/// The failure injected during the download.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Failure {
    None,
    /// A node was killed; `owned` is true if it owned the tunnel.
    Killed {
        node: String,
        owned: bool,
    },
    /// The only node was killed and restarted.
    Restarted {
        node: String,
    },
    Drained {
        node: String,
    },
}

impl Failure {
    fn killed(&self) -> Option<&str> {
        match self {
            Failure::Killed { node, .. } | Failure::Restarted { node } => Some(node),
            Failure::None | Failure::Drained { .. } => None,
        }
    }

    /// Returns whether another process must resume the tunnel.
    fn moves_the_tunnel(&self) -> bool {
        !matches!(self, Failure::None | Failure::Killed { owned: false, .. })
    }

    /// Returns the matching `cause` values of the new owner's handover event.
    pub fn causes(&self) -> &'static [&'static str] {
        match self {
            Failure::Killed { owned: true, .. } => &["failure"],
            Failure::Restarted { .. } => &["restart"],
            Failure::Drained { .. } => &["drain"],
            Failure::None | Failure::Killed { owned: false, .. } => &[],
        }
    }
}

/// All observations of one run.
#[derive(Debug)]
pub struct Observations {
    pub nodes: u8,
    /// The requested size in bytes; `sent_sha256` is the hash of what the server sent.
    pub size: u64,
    pub sent_sha256: String,
    pub failure: Failure,
    pub up: Up,
    pub done: Done,
    pub resumed: Vec<Resumed>,
    pub handover: Option<Handover>,
    /// The gateway's SAs at the end of the run.
    pub sas: Vec<IkeSa>,
    /// Name, applied index and state digest of each running node.
    pub digests: Vec<(String, u64, String)>,
}

/// The document of `-o json`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Summary {
    pub nodes: u8,
    pub killed: Option<String>,
    pub drained: Option<String>,
    pub octets: u64,
    pub seconds: f64,
    pub megabits_per_second: f64,
    pub sha256: String,
    /// Time without a packet at the client; `None` if the tunnel's owner was not affected.
    pub gap: Option<Gap>,
    /// The longest time without a packet, whatever the cause.
    pub longest_silence_ms: f64,
    pub download_stood_still_ms: f64,
    /// Unanswered probes; one is sent every 5 ms.
    pub probes_lost: u64,
    pub file_intact: bool,
    pub same_sa: bool,
    pub digests_agree: bool,
    pub ike_messages: u64,
    pub esp_packets: u64,
    pub numbers_twice: u64,
    pub ivs_twice: u64,
    /// Descriptions of the failed checks.
    pub faults: Vec<String>,
}

/// The gap at the client, `gap_ms`, and the components that add up to it. The nodes measure the first three. `rest_ms`
/// is the remainder: packet transit time, and the offset between the last packet and the last heartbeat. It may be
/// negative.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct Gap {
    pub gap_ms: f64,
    pub detect_ms: f64,
    pub commit_ms: f64,
    pub resume_ms: f64,
    pub rest_ms: f64,
}

pub fn evaluate(observed: &Observations) -> Summary {
    let (done, failure) = (&observed.done, &observed.failure);
    let mut faults = Vec::new();
    let file_intact = done.bytes == observed.size && done.sha256 == observed.sent_sha256;
    if !file_intact {
        faults.push(format!(
            "the file is damaged: {} of {} bytes, sha256 {} sent, {} received",
            done.bytes, observed.size, observed.sent_sha256, done.sha256
        ));
    }
    let before = faults.len();
    check_same_sa(observed, &mut faults);
    let same_sa = faults.len() == before;
    for (what, twice) in [("sequence number", done.wire.numbers_twice), ("IV", done.wire.ivs_twice)] {
        if twice > 0 {
            faults.push(format!("{what} reuse by the gateway in {}", counted(twice, "packet")));
        }
    }
    let gap = observed.resumed.iter().max_by(|a, b| a.silence_ms.total_cmp(&b.silence_ms));
    if failure.moves_the_tunnel() && gap.is_none() {
        faults.push("no packet from the new owner reached the client".into());
    }
    if let Failure::Drained { .. } = failure
        && done.probes_lost > 0
    {
        faults.push(format!("the drain lost {}", counted(done.probes_lost, "probe")));
    }
    let digests_agree =
        observed.digests.windows(2).all(|pair| (pair[0].1, &pair[0].2) == (pair[1].1, &pair[1].2));
    if !digests_agree {
        faults.push(format!("the states of the nodes differ: {:?}", observed.digests));
    }
    Summary {
        nodes: observed.nodes,
        killed: failure.killed().map(str::to_owned),
        drained: match failure {
            Failure::Drained { node } => Some(node.clone()),
            _ => None,
        },
        octets: done.bytes,
        seconds: done.seconds,
        megabits_per_second: done.bytes as f64 * 8.0 / 1e6 / done.seconds.max(1e-9),
        sha256: done.sha256.clone(),
        gap: gap.map(|resumed| Gap::of(resumed.silence_ms, observed.handover)),
        longest_silence_ms: done.wire.longest_silence_ms,
        download_stood_still_ms: done.stood_still_ms,
        probes_lost: done.probes_lost,
        file_intact,
        same_sa,
        digests_agree,
        ike_messages: done.wire.ike_messages,
        esp_packets: done.wire.esp_packets,
        numbers_twice: done.wire.numbers_twice,
        ivs_twice: done.wire.ivs_twice,
        faults,
    }
}

/// Checks that both ends still have the SAs from IKE_AUTH and have exchanged no IKE message since.
fn check_same_sa(observed: &Observations, faults: &mut Vec<String>) {
    let Observations { up, done, sas, .. } = observed;
    if done.ike_spis != [up.ike_spis] || done.child_spis != [up.child_spis] {
        faults.push("the client's SAs were replaced".into());
    }
    faults.extend(done.changes.iter().map(|change| format!("the SA has changed: {change}")));
    if done.wire.ike_messages > 0 {
        faults.push(format!("{} since the tunnel came up", counted(done.wire.ike_messages, "IKE message")));
    }
    let kept = sas.iter().any(|sa| {
        let (ours, theirs) = up.child_spis;
        let child = sa.children.iter().any(|child| (child.spi_out.0, child.spi_in.0) == (ours, theirs));
        (sa.spi_i.0, sa.spi_r.0) == up.ike_spis && child
    });
    if !kept || sas.len() != 1 {
        faults.push("the gateway's SAs were replaced".into());
    }
}

impl Gap {
    fn of(gap_ms: f64, handover: Option<Handover>) -> Gap {
        let (detect_ms, commit_ms, resume_ms) =
            handover.map_or((0.0, 0.0, 0.0), |part| (part.detect_ms, part.commit_ms, part.resume_ms));
        Gap { gap_ms, detect_ms, commit_ms, resume_ms, rest_ms: gap_ms - detect_ms - commit_ms - resume_ms }
    }

    /// Returns detect, commit, resume and the rest in whole milliseconds that add up to the gap. Detection counts from
    /// the last heartbeat, which may precede the last packet, so the part of a phase before the gap is left out.
    fn whole_parts(&self) -> [u64; 4] {
        let mut left = self.gap_ms.round() as u64;
        let [resume, commit, detect] = [self.resume_ms, self.commit_ms, self.detect_ms].map(|phase_ms| {
            let part = left.min(phase_ms.round() as u64);
            left -= part;
            part
        });
        [detect, commit, resume, left]
    }
}

impl Summary {
    /// Formats the summary as text.
    pub fn text(&self) -> String {
        let mut text = String::new();
        if let Some(gap) = self.gap {
            let [detect, commit, resume, rest] = gap.whole_parts();
            let (name, first, last) = match (self.nodes, rest) {
                // The remainder covers the kill, process start-up and reading the Raft log.
                (1, _) => ("restart ", format!("start {}", detect + rest), String::new()),
                (_, 0) => ("handover", format!("detect {detect}"), String::new()),
                _ => ("handover", format!("detect {detect}"), format!(" + transit {rest}")),
            };
            let total = detect + commit + resume + rest;
            text += &format!(
                "  {name}     {total} ms without a packet   = {first} + commit {commit} + resume {resume}{last}\n"
            );
        } else {
            text += &format!("  the tunnel   at most {:.0} ms without a packet\n", self.longest_silence_ms);
        }
        text += &format!(
            "  meanwhile    {} lost (one sent every 5 ms); the download stalled for {:.0} ms\n",
            counted(self.probes_lost, "probe"),
            self.download_stood_still_ms
        );
        if self.same_sa {
            text += "  the client   noticed nothing: same SA, same SPIs, no new IKE message\n";
        }
        if self.file_intact && self.numbers_twice + self.ivs_twice == 0 {
            let packets = grouped(self.esp_packets);
            let digests =
                if self.digests_agree && self.nodes > 1 { "; the nodes' states are equal" } else { "" };
            text += &format!(
                "  checked      file intact; no repeated sequence number or IV in {packets} gateway \
                 packets{digests}\n"
            );
        }
        for fault in &self.faults {
            text += &format!("  FAULT        {fault}\n");
        }
        text
    }

    pub fn rows(&self) -> Rows {
        let part = |of: fn(&Gap) -> f64| self.gap.as_ref().map(|gap| format!("{:.1}", of(gap)));
        rows!(for it in [self] =>
            nodes, killed, drained, octets, seconds = format!("{:.3}", it.seconds),
            gap_ms = part(|gap| gap.gap_ms),
            detect_ms = part(|gap| gap.detect_ms),
            commit_ms = part(|gap| gap.commit_ms),
            resume_ms = part(|gap| gap.resume_ms),
            rest_ms = part(|gap| gap.rest_ms),
            longest_silence_ms = format!("{:.1}", it.longest_silence_ms),
            probes_lost, file_intact, same_sa, digests_agree, esp_packets, numbers_twice, ivs_twice,
        )
    }

    /// Returns an error if any check failed.
    pub fn outcome(&self) -> Result<(), UserError> {
        match self.faults.as_slice() {
            [] => Ok(()),
            faults => Err(UserError::failed("the demo's checks failed").why(faults.join("\n"))),
        }
    }
}

#[cfg(test)]
mod tests {
    use node_api::Sas;

    use super::super::ledger::WireReport;
    use super::*;

    /// Returns the observations of a successful run.
    fn successful_run() -> Observations {
        let up = Up {
            took_ms: 9.0,
            inner: [10, 99, 0, 1].into(),
            ike_spis: (0x11, 0x0900_0000_0000_0022),
            child_spis: (0x1000, 0x0900_1000),
        };
        let done = Done {
            bytes: 100,
            sha256: "ab".into(),
            seconds: 2.0,
            stood_still_ms: 240.0,
            probes_lost: 40,
            changes: Vec::new(),
            ike_spis: vec![up.ike_spis],
            child_spis: vec![up.child_spis],
            wire: WireReport { esp_packets: 1_234, ..WireReport::default() },
        };
        let sas: Sas = serde_json::from_value(serde_json::json!({"sas": [{
            "spi_i": "0000000000000011", "spi_r": "0900000000000022", "connection": "staff", "peer_id": "anna",
            "peer_address": "192.0.2.70:4500", "segment": 9, "owner": "edge-1", "epoch": 2, "state": "established",
            "suite": "x", "age_s": 1, "rekey_in_s": null, "message_ids": {"ours": 0, "theirs": 2},
            "inner_addresses": [], "children": [{
                "name": "net", "spi_in": "09001000", "spi_out": "00001000", "suite": "x", "encap": "udp",
                "state": "established", "local_ts": [], "remote_ts": [], "packets_in": 0, "packets_out": 0,
                "bytes_in": 0, "bytes_out": 0, "next_number": 1, "reserved": 1, "drops": {}
            }]
        }]}))
        .unwrap();
        let resumed = Resumed { silence_ms: 212.0, epoch: 2, last: 90, first: 10_001 };
        Observations {
            nodes: 3,
            size: 100,
            sent_sha256: "ab".into(),
            failure: Failure::Killed { node: "edge-1".into(), owned: true },
            up,
            done,
            resumed: vec![resumed],
            handover: Some(Handover { segments: 86, detect_ms: 151.0, commit_ms: 4.0, resume_ms: 13.0 }),
            sas: sas.sas,
            digests: vec![("edge-2".into(), 90, "d1".into()), ("edge-3".into(), 90, "d1".into())],
        }
    }

    #[test]
    fn successful_run_passes_and_gap_components_add_up() {
        let summary = evaluate(&successful_run());
        assert_eq!(summary.faults, Vec::<String>::new());
        assert!(summary.outcome().is_ok() && summary.same_sa && summary.file_intact);
        let gap = Gap { gap_ms: 212.0, detect_ms: 151.0, commit_ms: 4.0, resume_ms: 13.0, rest_ms: 44.0 };
        assert_eq!(summary.gap, Some(gap));
        assert_eq!(
            summary.text(),
            "  handover     212 ms without a packet   = detect 151 + commit 4 + resume 13 + transit 44\n  \
               meanwhile    40 probes lost (one sent every 5 ms); the download stalled for 240 ms\n  \
               the client   noticed nothing: same SA, same SPIs, no new IKE message\n  \
               checked      file intact; no repeated sequence number or IV in 1,234 gateway packets; the \
             nodes' states are equal\n"
        );
    }

    #[test]
    fn printed_phases_add_up_and_are_never_negative() {
        let handover = Handover { segments: 86, detect_ms: 15.0, commit_ms: 10.6, resume_ms: 1.6 };
        for (gap_ms, parts) in [(30.4, [15, 11, 2, 2]), (23.0, [10, 11, 2, 0]), (9.0, [0, 7, 2, 0])] {
            assert_eq!(Gap::of(gap_ms, Some(handover)).whole_parts(), parts);
        }
    }

    #[test]
    fn single_node_restart_has_no_detect_phase() {
        let mut observed = successful_run();
        (observed.nodes, observed.failure) = (1, Failure::Restarted { node: "edge-1".into() });
        observed.handover = Some(Handover { segments: 256, detect_ms: 0.0, commit_ms: 4.0, resume_ms: 13.0 });
        let text = evaluate(&observed).text();
        assert!(
            text.starts_with("  restart      212 ms without a packet   = start 195 + commit 4 + resume 13\n"),
            "{text}"
        );
    }

    #[test]
    fn each_failed_check_is_reported() {
        type Breaks = fn(&mut Observations);
        let cases: [(&str, Breaks); 11] = [
            ("damaged", |observed| observed.done.sha256 = "cd".into()),
            ("damaged", |observed| observed.done.bytes = 99),
            ("were replaced", |observed| observed.done.child_spis = vec![(1, 2)]),
            ("were replaced", |observed| observed.sas[0].spi_r.0 += 1),
            ("has changed", |observed| observed.done.changes.push("ChildUp".into())),
            ("IKE messages", |observed| observed.done.wire.ike_messages = 2),
            ("sequence number", |observed| observed.done.wire.numbers_twice = 1),
            ("IV", |observed| observed.done.wire.ivs_twice = 1),
            ("no packet", |observed| observed.resumed.clear()),
            ("states", |observed| observed.digests[1].2 = "d2".into()),
            ("lost 40", |observed| observed.failure = Failure::Drained { node: "edge-1".into() }),
        ];
        for (words, breaks) in cases {
            let mut observed = successful_run();
            breaks(&mut observed);
            let summary = evaluate(&observed);
            assert_eq!(summary.faults.len(), 1, "{words}: {:?}", summary.faults);
            assert!(summary.faults[0].contains(words), "{:?}", summary.faults);
            assert!(summary.text().contains("FAULT") && summary.outcome().is_err());
        }
    }

    #[test]
    fn no_gap_is_reported_unless_owner_fails() {
        for failure in [Failure::None, Failure::Killed { node: "edge-2".into(), owned: false }] {
            let mut observed = successful_run();
            (observed.failure, observed.handover) = (failure, None);
            observed.resumed.clear();
            let summary = evaluate(&observed);
            assert_eq!((summary.gap, summary.outcome()), (None, Ok(())));
        }
    }
}
