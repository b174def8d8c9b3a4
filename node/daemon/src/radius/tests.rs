//! Tests the RADIUS client against responsive, silent and forging servers on loopback.

use std::net::IpAddr;

use crypto::Secret;
use crypto::hash::{hmac_md5, md5};
use ipsec::policy::Radius;
use ipsec::radius::{Access, SessionInfo};
use ipsec::types::Spi;

use super::*;

const SECRET: &[u8] = b"between us";

fn access() -> Access {
    let here = IpAddr::from([127, 0, 0, 1]);
    let session = SessionInfo {
        session: Spi(7),
        port: Some(7),
        user: b"anna".to_vec(),
        gateway: "gw".into(),
        address: None,
        called: here,
        calling: here,
    };
    Access { session, eap: vec![2, 1, 0, 5, 1], state: None }
}

pub(super) fn radius(servers: &[&UdpSocket]) -> Radius {
    Radius {
        name: "corp".into(),
        servers: servers.iter().map(|server| server.local_addr().unwrap()).collect(),
        secret: Secret::from_slice(SECRET),
        timeout_ms: 1_500,
        accounting: false,
        requests: false,
        keyless_eap: false,
        methods: Vec::new(),
        names_verified: false,
        restrictions: Default::default(),
    }
}

async fn server() -> UdpSocket {
    UdpSocket::bind("127.0.0.1:0").await.unwrap()
}

/// Builds an Access-Reject for `request`, authenticated with `secret`.
fn reject(request: &[u8], secret: &[u8]) -> Vec<u8> {
    let mut octets = [&[3, request[1], 0, 38][..], &request[4..20], &[80, 18], &[0; 16]].concat();
    let signature = hmac_md5(secret, &[&octets]);
    octets[22..].copy_from_slice(&signature);
    let authenticator = md5(&[&octets, secret]);
    octets[4..20].copy_from_slice(&authenticator);
    octets
}

/// Responds to every request, after `forgeries` pairs of forged and truncated responses.
async fn serve(server: UdpSocket, forgeries: usize) {
    let mut buffer = vec![0; PACKET_LEN_MAX];
    while let Ok((length, from)) = server.recv_from(&mut buffer).await {
        let request = &buffer[..length];
        for _ in 0..forgeries {
            server.send_to(&reject(request, b"guessed"), from).await.unwrap();
            server.send_to(&request[..9], from).await.unwrap();
        }
        server.send_to(&reject(request, SECRET), from).await.unwrap();
    }
}

type Outcome = Result<(SocketAddr, AccessResponse), RadiusQueryError>;

async fn authenticate(client: &RadiusClient, radius: &Radius, server: Option<SocketAddr>) -> Outcome {
    let radius = Arc::new(radius.clone());
    let source = [198, 51, 100, 7].into();
    client
        .authenticate(&RadiusQuery { ticket: Default::default(), radius, server, access: access(), source })
        .await
}

//= test RA-10
#[tokio::test]
async fn client_fails_over_and_tries_silent_server_last() {
    let (silent, alive) = (server().await, server().await);
    let radius = radius(&[&silent, &alive]);
    let (first, second) = (radius.servers[0], radius.servers[1]);
    tokio::spawn(serve(alive, 0));
    let servers = RadiusClient::new(Observe::new());
    for _ in 0..2 {
        assert_eq!(authenticate(&servers, &radius, None).await, Ok((second, AccessResponse::Reject)));
    }
    let mut buffer = [0; PACKET_LEN_MAX];
    let mut received = Vec::new();
    while let Ok(length) = silent.try_recv(&mut buffer) {
        received.push(buffer[..length].to_vec());
    }
    assert_eq!(received.len(), TRIES as usize, "the second request skips the silent server");
    assert!(received.windows(2).all(|pair| pair[0] == pair[1]), "retransmissions are identical");
    // An EAP conversation stays with its server, since no other has its state.
    assert_eq!(authenticate(&servers, &radius, Some(first)).await, Err(RadiusQueryError::Timeout));
}

//= test RA-2
#[tokio::test]
async fn invalid_responses_are_counted_and_ignored() {
    let alive = server().await;
    let radius = radius(&[&alive]);
    let address = radius.servers[0];
    tokio::spawn(serve(alive, 2));
    let observe = Observe::new();
    let servers = RadiusClient::new(observe.clone());
    assert_eq!(authenticate(&servers, &radius, None).await, Ok((address, AccessResponse::Reject)));
    let metrics = observe.metrics().encode().unwrap();
    for reason in ["radius_forged", "radius_malformed"] {
        assert!(metrics.contains(&format!("{{reason=\"{reason}\"}} 2")), "{reason}: {metrics}");
    }
}

#[tokio::test]
async fn concurrent_access_requests_are_limited() {
    let silent = server().await;
    let radius = radius(&[&silent]);
    let servers = RadiusClient::new(Observe::new());
    let pending = servers.pending(&radius);
    let acquire = |host: u8| AccessPermit::acquire(&pending.access_requests, [198, 51, 100, host].into());
    let permits: Vec<_> = (0..ACCESS_REQUESTS_MAX).map_while(|_| acquire(7)).collect();
    assert!(permits.len() == 256 && acquire(8).is_some(), "one address leaves room for another");
    assert_eq!(authenticate(&servers, &radius, None).await, Err(RadiusQueryError::Overload));
    let healthy = server().await;
    let other = Radius { name: "guests".into(), ..self::radius(&[&healthy]) };
    tokio::spawn(serve(healthy, 0));
    assert!(authenticate(&servers, &other, None).await.is_ok(), "another section has its own permits");
    drop(permits);
    assert_eq!(authenticate(&servers, &radius, None).await, Err(RadiusQueryError::Timeout));
}

#[test]
fn long_timeout_delays_neither_retransmissions_nor_the_next_server() {
    for (configured, transmissions, unattended) in
        [(100, 3, 100), (15_000, 3, 15_000), (61_000, 13, 15_000), (120_000, 24, 15_000)]
    {
        let radius = Radius { timeout_ms: configured, ..radius(&[]) };
        assert_eq!(tries(Duration::from_millis(configured)), transmissions);
        assert_eq!((timeout_ms(&radius, true), timeout_ms(&radius, false)), (configured, unattended));
    }
}
