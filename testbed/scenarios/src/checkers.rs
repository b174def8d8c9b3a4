//! Injects violations into the capture and node reports of a passing run. Every checker must detect its violation.

use testbed_checkers::i5_stays_deleted::{self, Deleted};
use testbed_checkers::i10_equal::{self, Sample};
use testbed_checkers::i11_unauthenticated::{self, Burst};
use testbed_checkers::pcap::{Packet, Payload, esp_header};
use testbed_checkers::rekeys::{self, Rekey};
use testbed_checkers::{
    Report, i1_no_repeats, i2_within_blocks, i3_same_bytes, i4_survives, i6_one_owner, i7_once, i8_closed,
    i9_one_client, skips,
};
use testbed_net::fixtures::cluster::{grants, of_client, rekey, views};
use testbed_net::fixtures::{SLACK_US, inner_networks};
use testbed_net::world::{echo, unauthenticated};

use crate::chaos::GRACE_US;
use crate::prelude::*;

scenarios! {
    /// each checker detects a violation injected into a passing run
    "checkers::injected_faults" => injected_violations,
}

const US: IpAddr = IpAddr::V4(SERVICE);

fn injected_violations(env: &TestEnv) -> Result {
    let mut fixture = ClusterFixture::connected(env, ClusterSpec::relaxed())?;
    let burst = unauthenticated::send_burst(&fixture.cluster)?;
    let check = InvariantCheck::start(&fixture, SnapLen::Whole)?;
    fixture.ping()?;
    let owner = fixture.owner()?;
    fixture.cluster.kill_and_settle(owner)?;
    fixture.ping()?;
    let rekeyed = rekey(&fixture.client, ALICE)?;
    fixture.ping()?;
    fixture.cluster.restart_and_wait(owner)?;
    let sas = of_client(&fixture.client)?;
    let mut views = views(&fixture)?;
    let (_, applied, digest) = fixture.cluster.digest(owner)?;
    let traffic = check.finish(env, &fixture, Allowed { new_sas: true, ..Allowed::default() })?;

    let ours = || traffic.outside.iter().filter(|packet| packet.source == US);
    let last = ours().rfind(|packet| matches!(packet.payload, Payload::Esp(_)));
    let last = last.context("no ESP packet from the gateway")?.clone();
    let with = |packet: Packet| -> Vec<Packet> { traffic.outside.iter().cloned().chain([packet]).collect() };
    let at = |octet: usize, value: u8| {
        let mut packet = last.clone();
        if let Payload::Esp(esp) = &mut packet.payload {
            let at = if octet < esp.len() { octet } else { esp.len() - 1 };
            esp[at] ^= value;
        }
        packet
    };
    expect_violation("I1: a repeated sequence number", &i1_no_repeats::check(&with(at(usize::MAX, 1))))?;
    let grants = grants(&fixture.cluster)?;
    let beyond = i2_within_blocks::check(&with(at(4, 0x7f)), US, &grants, SLACK_US);
    expect_violation("I2: a number outside all blocks", &beyond)?;
    let other_sender = Packet { via: last.via + 1_000, ..last.clone() };
    expect_violation("I6: a second sender", &i6_one_owner::check(&with(other_sender), US, 0, 0))?;
    // A packet of the old epoch after the new one has started.
    let periods = i6_one_owner::send_periods(&traffic.outside, US);
    let old =
        periods.iter().find(|one| periods.iter().any(|two| two.spi == one.spi && two.epoch > one.epoch));
    let old = old.context("no SPI was seen in two epochs")?;
    let mut late = ours().find(|packet| is_of(packet, old.spi, old.epoch)).context("a packet")?.clone();
    late.at_us = last.at_us + 1;
    expect_violation("I6: a deposed owner", &i6_one_owner::check(&with(late), US, 0, 0))?;
    let clear = Packet { destination: sas[0].inner[0], payload: Payload::Other(6), ..last.clone() };
    expect_violation("I8: a cleartext packet", &i8_closed::check_outside(&with(clear), &inner_networks()?))?;
    let reply = ours().rfind(|packet| matches!(packet.payload, Payload::Ike(_)));
    let mut reply = reply.context("no IKE message from the gateway")?.clone();
    if let Payload::Ike(message) = &mut reply.payload
        && let Some(end) = message.last_mut()
    {
        *end ^= 1;
    }
    expect_violation("I3: a changed reply", &i3_same_bytes::check(&with(reply), US, &[], &[], SLACK_US))?;
    let mut once = i7_once::Checker::default();
    for _ in 0..2 {
        traffic.for_each_inside(&fixture, |frame| once.observe(frame, echo::PORT))?;
    }
    expect_violation("I7: every packet delivered twice", &once.finish(0))?;

    let gone = Deleted { sa: sas[0].clone(), at_us: 0 };
    expect_violation(
        "I5: a deleted SA still in use",
        &i5_stays_deleted::check(&traffic.outside, US, &[gone], &views),
    )?;
    let mut second = sas[0].clone();
    (second.peer, second.ike.0) = ("mallory".into(), 1);
    views[1].sas.push(second);
    expect_violation("I9: an address with two clients", &i9_one_client::check(&views))?;
    views[1].sas.clear();
    expect_violation("I4: a lost SA", &i4_survives::check(&sas, &views))?;
    let sample = |node: &str, digest: &str| Sample { node: node.into(), applied, digest: digest.into() };
    expect_violation(
        "I10: a diverged state",
        &i10_equal::check(&[sample("edge-1", &digest), sample("edge-2", "00")]),
    )?;

    i11_unauthenticated::check(&[burst]).must_hold("I11")?;
    let written = Burst { after: burst.after + burst.packets, ..burst };
    expect_violation("I11: a log entry per unauthenticated packet", &i11_unauthenticated::check(&[written]))?;
    skips::check(&grants, &traffic.outside, US).must_hold("skips")?;
    expect_violation("skips: skipped sequence numbers", &skips::check(&grants, &with(at(4, 0x7f)), US))?;
    let rekeys = |rekey: Rekey| rekeys::check(&traffic.outside, US, &[rekey], GRACE_US, 0);
    rekeys(rekeyed.clone()).must_hold("rekeys")?;
    let (gone, left) = (rekeyed.gone.clone(), rekeyed.left.clone());
    expect_violation(
        "rekeys: both Child SAs remain",
        &rekeys(Rekey { left: [gone, left.clone()].concat(), ..rekeyed.clone() }),
    )?;
    expect_violation(
        "rekeys: traffic on a replaced Child SA",
        &rekeys(Rekey { gone: left, left: vec![1], at_us: 0, ..rekeyed }),
    )
}

fn is_of(packet: &Packet, wanted: u32, epoch: u32) -> bool {
    let Payload::Esp(esp) = &packet.payload else { return false };
    let found = esp.get(8..11).map(|high| u32::from_be_bytes([0, high[0], high[1], high[2]]));
    esp_header(esp).is_some_and(|(spi, _)| spi == wanted) && found == Some(epoch)
}

fn expect_violation(what: &str, report: &Report) -> Result {
    ensure!(!report.violations.is_empty(), "violation not detected: {what}");
    Ok(())
}
