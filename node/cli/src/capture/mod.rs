//! `pontoon capture`: polls the cluster for one peer's packets, and writes them as pcapng (docs/operate/troubleshooting.md).

mod files;
mod pcapng;
mod recording;

use std::path::PathBuf;
use std::time::{Duration, Instant};

use clap::Args;
use crypto::rng::{OsRng, Rng};
use node_api::capture::{Capture, CapturePoll, CaptureSummary, Captured};
use node_api::error::{Exit, UserError};
use node_api::output::{Rows, agreeing, counted, or_dash, shell_quoted};
use node_api::table;
use node_config::units::duration;
use node_control::call;

use self::recording::Recording;
use super::Context;
use crate::signals::StopSignals;

const POLL_INTERVAL: Duration = Duration::from_millis(50);

#[derive(Debug, Args)]
pub struct CaptureArgs {
    /// The peer's identity, exactly as `pontoon sas` shows it, or an outer address
    #[arg(long, value_name = "ID", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    pub peer: String,
    /// The pcapng file to create
    #[arg(short, long, value_name = "FILE")]
    pub write: PathBuf,
    /// Also export the IKE and ESP keys, to the directory FILE.keys; the nodes log this
    #[arg(long)]
    pub keys: bool,
    /// Stop after this many packets
    #[arg(short, long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    pub count: Option<u64>,
    /// Stop after this time
    #[arg(long, value_name = "TIME", value_parser = duration)]
    pub duration: Option<Duration>,
}

pub fn execute(args: &CaptureArgs, context: &Context) -> Result<Exit, UserError> {
    if args.write.as_os_str() == "-" {
        return Err(UserError::usage("a capture cannot be written to stdout").hint("--write FILE"));
    }
    if args.peer.parse::<std::net::IpAddr>().is_err() {
        context.suggest_peers(&args.peer);
    }
    let mut signals = StopSignals::catch()?;
    let capture = Capture { id: OsRng.u64(), peer: args.peer.clone(), keys: args.keys };
    let poll = |recording: &Recording, stop: bool| {
        let poll = CapturePoll { capture: capture.clone(), stop, received: recording.received.clone() };
        context.call(call::Capture(poll))
    };
    let mut recording = Recording::create(&args.write, args.keys, args.count)?;
    let first = match poll(&recording, false).and_then(require_a_node) {
        Ok(first) => first,
        Err(error) => {
            recording.discard();
            return Err(error);
        }
    };
    if !context.out.quiet {
        let nodes: Vec<&str> = first.batches.keys().map(String::as_str).collect();
        context.out.warn(&format!("capturing {:?} on {}; press Ctrl-C to stop", args.peer, nodes.join(", ")));
    }

    let (started, mut reply, mut stop, mut is_connected) = (Instant::now(), Ok(first), false, true);
    // Nodes that have delivered their last batch. They have no session any more, so later polls fail there.
    let mut finished: Vec<String> = Vec::new();
    loop {
        let mut more = false;
        match reply {
            Ok(mut captured) => {
                more = captured.batches.values().any(|batch| batch.more);
                captured.unanswered.retain(|missing| !finished.contains(&missing.node));
                let last = captured.batches.iter().filter(|(_, batch)| stop && !batch.more);
                finished.extend(last.map(|(node, _)| node.clone()));
                recording.add(captured)?.iter().for_each(|warning| context.out.warn(warning));
                is_connected = true;
            }
            Err(UserError { what, .. }) if stop => recording.abandon(&what),
            // The other nodes keep their packets for a while, so the capture can outlast a restart of this one.
            Err(UserError { what, .. }) => {
                if std::mem::take(&mut is_connected) {
                    context.out.warn(&format!("{what}; trying again"));
                }
            }
        }
        if stop && (!more || recording.is_full()) {
            break;
        }
        stop = stop
            || recording.is_full()
            || signals.wait(if more { Duration::ZERO } else { POLL_INTERVAL }).is_some()
            || args.duration.is_some_and(|duration| started.elapsed() >= duration);
        reply = poll(&recording, stop);
    }
    context.finish(&recording.finish(&args.peer, &args.write)?, text, rows)
}

fn require_a_node(captured: Captured) -> Result<Captured, UserError> {
    if !captured.batches.is_empty() {
        return Ok(captured);
    }
    let reasons: Vec<String> =
        captured.unanswered.iter().map(|it| format!("{}: {}", it.node, it.why)).collect();
    Err(UserError::failed("no gateway can capture").why(reasons.join("; ")).hint("pontoon status"))
}

fn rows(summary: &CaptureSummary) -> Rows {
    table!(for it in &summary.nodes =>
        "node" = it.node,
        "packets>" = it.packets,
        "dropped>" = it.dropped,
        "interrupted" = or_dash(&it.interrupted),
    )
}

fn text(summary: &CaptureSummary) -> String {
    let CaptureSummary { file, packets, dropped, unattributed, identities, .. } = summary;
    let mut text = format!(
        "{} written to {file}, {dropped} dropped\n{}",
        counted(*packets, "packet"),
        rows(summary).table()
    );
    if *unattributed > 0 {
        text += &format!(
            "note:  {} discarded before the peer was known\n",
            agreeing(unattributed, "IKE message was", "IKE messages were")
        );
    }
    if identities.len() > 1 {
        text += &format!("note:  the file has the packets of all peers at this address: {identities:?}\n");
    }
    if *packets == 0 {
        text += "try:   the identity exactly as `pontoon sas` shows it; the outer address if the peer cannot connect\n";
    }
    for algorithm in &summary.unsupported {
        text +=
            &format!("note:  Wireshark 4.0 cannot decrypt {algorithm}; these keys are written as comments\n");
    }
    let file = shell_quoted(file);
    match summary.keys_directory.as_deref().map(shell_quoted) {
        Some(keys) => format!(
            "{text}open:  WIRESHARK_CONFIG_DIR={keys} wireshark -r {file}   (or tshark)\n\
             undo:  rm -r -- {keys}   (the keys also allow forging packets until the SAs are rekeyed)\n"
        ),
        None => format!("{text}open:  wireshark -r {file}\n"),
    }
}
