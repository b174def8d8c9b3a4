//! A seeded walk over what operators do, on a cluster with `snat`, access rules, a managed user and a site. After each
//! step, traffic must return and health must become clean.

use std::net::{SocketAddr, TcpStream};

use crypto::rng::{Rng, SeededRng};
use testbed_checkers::{i1_no_repeats, no_crash};

use super::{load, shuffled, wait_all_alive};
use crate::eap::mschapv2::{PASSWORD, settings};
use crate::initiator::{self, BRANCH};
use crate::prelude::*;

const TIMEOUT: Duration = Duration::from_secs(90);
const PROBE_INTERVAL: Duration = Duration::from_millis(50);
/// One further machine joins and leaves.
const MEMBERS: usize = 3;

#[derive(Clone, Copy, Debug)]
enum Step {
    /// Joins the machine that is no member, or else removes a member.
    JoinOrLeave,
    Drain,
    Rotate,
    Apply,
    RollBack,
    DisableUser,
    RebootAll,
}

const STEPS: [Step; 8] = {
    use Step::*;
    [JoinOrLeave, JoinOrLeave, Drain, Rotate, Apply, RollBack, DisableUser, RebootAll]
};

struct Walk {
    fixture: ClusterFixture,
    gateway: Gateway,
    rng: SeededRng,
    /// The revision before the current one.
    previous: u64,
    /// Whether the current revision lets alice reach the web server. The previous one has the opposite rule.
    allows_web: bool,
    /// One translated flow of alice's, which lasts until she is disabled.
    probe: EchoProbe,
}

/// Takes `rounds` steps. Each kind occurs before any repeats.
pub fn run(env: &TestEnv, seed: u64, rounds: usize) -> Result {
    env.note(format_args!("seed {seed}"));
    let mut walk = Walk::start(env, seed)?;
    walk.fixture.cluster.turn_offloads_off()?;
    let capture = walk.fixture.cluster.capture(SnapLen::Headers)?;
    for (number, step) in (1..).zip([Step::Apply].into_iter().chain(shuffled(seed, rounds, &STEPS))) {
        let (started, name) = (Instant::now(), format!("step {number}, {step:?}"));
        walk.take(step)
            .and_then(|()| walk.expect_traffic())
            .and_then(|()| walk.expect_healthy())
            .context(&name)?;
        env.note(format_args!("{name}: healthy after {:.1?}", started.elapsed()));
    }
    i1_no_repeats::check(&CapturedTraffic::read(&walk.fixture, capture.stop()?)?.outside).must_hold("I1")?;
    no_crash::check(&walk.fixture.cluster.histories()).must_hold("no_crash")
}

impl Walk {
    fn start(env: &TestEnv, seed: u64) -> Result<Walk> {
        let root = Ca::root("test");
        let pools = vec!["10.99.0.0/24".to_owned()];
        let gateway = Gateway { pools, ..password_gateway(env, &root, Key::P256, PASSWORD)? };
        let mut cluster = Cluster::build(env, ClusterSpec { nodes: MEMBERS + 1, ..ClusterSpec::wan() })?;
        cluster.form(MEMBERS, &toml(&gateway, false))?;
        write_files(cluster.dir(), &[("password", PASSWORD)])?;
        let password = cluster.path("password").display().to_string();
        cluster.any()?.cli_ok(&["user", "add", ALICE, "--password-file", &password, "--group", "staff"])?;
        let client = initiator::start_branch(&cluster.client, &cluster.path("peers"), &settings())?;
        client.connect(&initiator::branch())?;
        client.connect(&Connection::ipv4_client(ALICE).with_password(ALICE, PASSWORD, &root))?;
        let fixture = ClusterFixture { client, cluster };
        let probe = fixture.probe(PROBE_INTERVAL)?;
        Ok(Walk { fixture, gateway, rng: SeededRng::new(!seed), previous: 0, allows_web: false, probe })
    }

    /// Takes a step on a random member.
    fn take(&mut self, step: Step) -> Result {
        let ClusterFixture { client, cluster } = &mut self.fixture;
        let members = cluster.present();
        let edge = members[self.rng.u32() as usize % members.len()];
        let node = cluster.node(edge);
        match step {
            Step::JoinOrLeave if members.len() > MEMBERS => cluster.leave(edge),
            Step::JoinOrLeave => cluster.join(cluster.other_than(&members)?),
            Step::Drain => {
                cluster.drain(edge)?;
                self.expect_traffic()?;
                self.fixture.cluster.undrain(edge)
            }
            Step::Rotate => node.cli_ok(&["rotate"]).map(drop),
            Step::Apply | Step::RollBack => {
                let current = load::active_revision(&node.cli_handle()).context("no revision")?;
                let previous = std::mem::replace(&mut self.previous, current);
                self.allows_web = !self.allows_web;
                match step {
                    Step::Apply => node.apply(&toml(&self.gateway, self.allows_web)),
                    _ => node.cli_ok(&["config", "rollback", &previous.to_string()]).map(drop),
                }
            }
            Step::DisableUser => {
                node.cli_ok(&["user", "disable", ALICE])?;
                wait_until!(
                    TIMEOUT,
                    client.sas()?.iter().all(|sa| sa.name != ALICE),
                    "alice is still connected"
                )?;
                ensure!(client.initiate(ALICE).is_err(), "a disabled user was admitted");
                node.cli_ok(&["user", "enable", ALICE])?;
                client.initiate(ALICE)?;
                self.probe = self.fixture.probe(PROBE_INTERVAL)?;
                Ok(())
            }
            Step::RebootAll => {
                cluster.kill_all()?;
                for edge in members {
                    cluster.reboot(edge)?;
                    cluster.restart(edge)?;
                }
                cluster.wait_ready()
            }
        }
    }

    /// Waits until both tunnels carry traffic under the current access rules.
    fn expect_traffic(&self) -> Result {
        // After a reboot the gateway rekeys, and the client has two IKE SAs meanwhile.
        let inner = eventually(TIMEOUT, || self.fixture.inner())?;
        let (host, from) = (&self.fixture.cluster.client, SocketAddr::new(inner, 0));
        wait_all_alive(std::slice::from_ref(&self.probe), Instant::now(), TIMEOUT)?;
        eventually(TIMEOUT, || initiator::echo(host)).context(BRANCH)?;
        wait_eq(TIMEOUT, "alice reaches the web server", self.allows_web, || {
            host.within(move || browse(from).is_ok())
        })
    }

    fn expect_healthy(&self) -> Result {
        let cluster = &self.fixture.cluster;
        cluster.wait_rebalanced()?;
        eventually(TIMEOUT, || {
            cluster.present().into_iter().try_for_each(|edge| {
                let mut health = cluster.node(edge).health()?;
                // These describe the test's host.
                health.remove("disk-slow");
                health.remove("lease-grown");
                let expected = (cluster.present().len() > MEMBERS).then_some("even-voters");
                ensure!(health.keys().eq(expected), "{edge} reports {health:?}");
                Ok(())
            })
        })
    }
}

fn toml(gateway: &Gateway, allows_web: bool) -> String {
    let clients = gateway.toml().replace("eap_only", "access = 'rules'\neap_only");
    let clients = clients.replacen("\naddresses", &format!("\nsnat = '{INSIDE}'\naddresses"), 1);
    let clients = clients.split("[secrets.").next().unwrap_or_default();
    let site = initiator::psk_config("none").replace("version = 1", "");
    let web = if allows_web { format!("'{SERVER}[tcp/80]'") } else { String::new() };
    format!("{clients}{site}\n[access.staff]\ngroups = ['staff']\nto = ['{SERVER}[udp/7]', {web}]\n")
}

fn browse(from: SocketAddr) -> std::io::Result<TcpStream> {
    let socket = socket2::Socket::new(socket2::Domain::IPV4, socket2::Type::STREAM, None)?;
    socket.bind(&from.into())?;
    socket.connect_timeout(&SocketAddr::from((SERVER, http::PORT)).into(), Duration::from_secs(1))?;
    Ok(socket.into())
}
