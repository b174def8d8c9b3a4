//! Recovery under the faults of a saturated cluster: loss, delay, reordering, rejected commits and takeovers (I4).

use crypto::rng::{Rng, SeededRng};
use ipsec::ike::Decision;
use ipsec::limits::recovery::CROWDED_FROM;

use super::*;

/// Returns a gateway after a cold start, and its clients, which are all sending.
fn restarted(count: usize) -> (Lab, Vec<Client>) {
    let mut lab = Lab::new();
    lab.gateway.pools[0].addresses[0].prefix = 16;
    lab.gateway.connections[0].dpd_ms = 0;
    let clients = connect_many(&mut lab, count);
    let backup = back_up(&mut lab);
    restore(&mut lab, &backup);
    for &spi in backup.0.keys() {
        lab.engine(|endpoint, ctx| endpoint.prioritize_recovery(spi, ctx));
    }
    (lab, clients)
}

fn responses(lab: &mut Lab, clients: &mut [Client], requests: &[Datagram]) -> Vec<Datagram> {
    clients.iter_mut().flat_map(|client| lab.client_handle(client, requests)).collect()
}

fn reject(lab: &mut Lab, decision: &Decision) {
    lab.engine(|endpoint, ctx| endpoint.refused(decision.change.spi, ctx));
}

/// Counts the clients whose only Child SA is fresh and has the gateway's keys.
fn working(lab: &Lab, clients: &[Client]) -> usize {
    let works = |client: &&Client| {
        let [theirs] = client.children() else { return false };
        let ours = lab.records.values().find_map(|record| record.child(theirs.spi_out));
        !lab.stale.children.contains(&theirs.spi_out)
            && ours.is_some_and(|ours| ours.keys.encr_in == theirs.keys.encr_out)
    };
    clients.iter().filter(works).count()
}

/// The engine runs once a second, so the queue takes every turn to probe for longer than a minute.
#[test]
fn a_long_queue_does_not_stop_the_retransmissions_of_a_rekey() {
    let (mut lab, mut clients) = restarted(80);
    let (unlucky, mut lost) = (*lab.records.keys().next().unwrap(), 0);
    for _ in 0..120 {
        let mut requests = lab.sleep(1_000);
        while !requests.is_empty() {
            let mut responses = responses(&mut lab, &mut clients, &requests);
            responses.retain(|response| {
                let header = Header::peek(&response.octets).unwrap();
                let is_lost = lost < 5
                    && (header.receiver_spi(), header.exchange) == (unlucky, ExchangeType::CREATE_CHILD_SA);
                lost += u32::from(is_lost);
                !is_lost
            });
            requests = lab.deliver_all(&responses);
            requests.extend(lab.sleep(0));
        }
    }
    assert_eq!((lost, failures(&lab), working(&lab, &clients)), (5, vec![], clients.len()));
}

#[test]
fn a_peer_keeps_its_response_while_the_commit_is_rejected() {
    let (mut lab, mut client) = restored();
    let probes = lab.sleep(0);
    let response = lab.client_handle(&mut client, &probes);
    lab.deliver(&response[0]);
    lab.sleep(0);
    lab.hold = true;
    for _ in 0..900 {
        run(&mut lab, Some(&mut client), 100);
        std::mem::take(&mut lab.held).iter().for_each(|decision| reject(&mut lab, decision));
    }
    lab.hold = false;
    run(&mut lab, Some(&mut client), 10_000);
    assert_recovered(&lab, &client);
}

#[test]
fn a_rekey_does_not_overtake_the_probe_with_the_next_id() {
    let (mut lab, mut client) = restored();
    let first = lab.sleep(0);
    let (response, second) = (lab.client_handle(&mut client, &first), lab.sleep(1_000));
    lab.deliver(&response[0]);
    let overtaking = lab.sleep(REORDER_MS - 1);
    lab.client_handle(&mut client, &[overtaking, second].concat());
    run(&mut lab, Some(&mut client), 60_000);
    assert_recovered(&lab, &client);
}

/// Like strongSwan, the peer repeats a response only for an identical request.
#[test]
fn late_and_lost_responses_cost_less_than_ten_seconds() {
    for (late, lost, delay_ms) in
        (0..4).flat_map(|late| (0..5).flat_map(move |lost| [300, 900, 2_500].map(|ms| (late, lost, ms))))
    {
        let (mut lab, mut client) = restored();
        let (mut answered, mut flying, mut count) = (BTreeMap::new(), Vec::new(), 0);
        for _ in 0..200 {
            let now = lab.now;
            let arrived: Vec<_> = flying.extract_if(.., |(at, _)| *at <= now).map(|(_, it)| it).collect();
            for request in [lab.deliver_all(&arrived), lab.sleep(50)].concat() {
                let header = Header::peek(&request.octets).unwrap();
                let id = (header.sender_spi(), header.message_id);
                if answered.get(&id).is_some_and(|first| *first != request.octets) {
                    continue;
                }
                for response in lab.client_handle(&mut client, std::slice::from_ref(&request)) {
                    answered.insert(id, request.octets.clone());
                    let at = now + if count == late { delay_ms } else { 0 };
                    flying.extend((count != lost).then_some((at, response)));
                    count += 1;
                }
            }
        }
        assert_eq!(working(&lab, &[client]), 1, "response {late} is {delay_ms} ms late, {lost} is lost");
    }
}

#[test]
fn crowded_segment_probes_sparingly_and_still_finds_distant_ids() {
    let mut lab = Lab::new();
    lab.gateway.pools[0].addresses[0].prefix = 16;
    let mut clients = connect_many(&mut lab, CROWDED_FROM);
    let backup = back_up(&mut lab);
    (0..40).for_each(|_| drop(serve(&mut lab, &mut clients, DPD_MS)));
    restore(&mut lab, &backup);
    let probes: usize = (0..300).map(|_| serve(&mut lab, &mut clients, 100).len()).sum();
    assert!(probes <= 70 * CROWDED_FROM, "{probes} probes");
    assert_eq!(working(&lab, &clients), 0);
    (0..300).for_each(|_| drop(serve(&mut lab, &mut clients, 100)));
    assert_eq!(working(&lab, &clients), CROWDED_FROM);
}

/// The state would reject the second response at every retransmission.
#[test]
fn uncommitted_requests_offer_different_spis() {
    let mut lab = Lab::new();
    connect_many(&mut lab, 2);
    lab.hold = true;
    for record in lab.records.clone().values() {
        lab.rng = SeededRng::new(1);
        lab.command(SaCommand::RekeyChild(record.spi, record.children[0].spi_in));
    }
    std::mem::take(&mut lab.held).into_iter().for_each(|decision| drop(lab.commit(decision).unwrap()));
    let offered: Vec<_> = lab.records.values().map(|record| record.requested_child().unwrap()).collect();
    assert_ne!(offered[0], offered[1]);
}

enum InFlight {
    Request(Datagram),
    Response(Datagram),
    Commit(Decision),
}

#[test]
fn no_tunnel_is_lost_under_random_faults() {
    for seed in 0..120 {
        let (mut lab, mut clients) = restarted(3);
        lab.hold = true;
        run_with_faults(&mut lab, &mut clients, seed);
        assert_eq!(
            (failures(&lab), working(&lab, &clients), lab.records.len()),
            (vec![], 3, 3),
            "seed {seed}"
        );
    }
}

/// Runs for two minutes. The owner fails at step number `seed`, and at random commits.
fn run_with_faults(lab: &mut Lab, clients: &mut [Client], seed: u64) {
    let mut rng = SeededRng::new(seed);
    let mut below = |limit: u64| rng.u64() % limit;
    let (delay_ms, end) = (1 << below(11), lab.now + 120_000);
    let (mut flying, mut losses) = (BTreeMap::<(u64, u64, usize), InFlight>::new(), BTreeMap::new());
    for step in 0.. {
        let timeout = lab.engine(|endpoint, _| endpoint.next_timeout()).map_or(end, |at| at.0);
        lab.now = lab.now.max(flying.keys().next().map_or(timeout, |&(at, _, _)| timeout.min(at)));
        if lab.now >= end {
            return;
        }
        let due = flying.first_entry().filter(|entry| entry.key().0 <= lab.now).map(|entry| entry.remove());
        if step == seed || (matches!(due, Some(InFlight::Commit(_))) && below(12) == 0) {
            lab.take_over();
        }
        let (mut requests, mut sent) = (Vec::new(), Vec::new());
        match due {
            Some(InFlight::Request(request)) => {
                sent.extend(responses(lab, clients, &[request]).into_iter().map(InFlight::Response));
            }
            Some(InFlight::Response(response)) => requests = lab.deliver(&response),
            Some(InFlight::Commit(decision)) if decision.change.guard == lab.guard => match below(10) {
                0 => reject(lab, &decision),
                // After an unknown outcome, the replies are not sent.
                1 => drop(lab.commit(decision).unwrap()),
                _ => requests = lab.commit(decision).unwrap(),
            },
            _ => {}
        }
        sent.extend(requests.into_iter().chain(lab.sleep(0)).map(InFlight::Request));
        sent.extend(lab.held.drain(..).map(InFlight::Commit));
        for (position, item) in sent.into_iter().enumerate() {
            let mut after_ms = below(2 * delay_ms) >> below(8);
            if let InFlight::Request(datagram) | InFlight::Response(datagram) = &item {
                // Seven losses in a row end any IKE SA, so each message is lost at most twice.
                let count = losses.entry(datagram.octets.clone()).or_insert(0);
                if *count < 2 && below(4) == 0 {
                    *count += 1;
                    continue;
                }
                after_ms = delay_ms + below(delay_ms.min(REORDER_MS));
            }
            flying.insert((lab.now + after_ms, step, position), item);
        }
    }
}
