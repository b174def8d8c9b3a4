//! Libreswan, OpenIKED and strongSwan on the kernel's ESP, in a virtual machine against three nodes.
//!
//! Every tunnel uses ESP without UDP encapsulation, and must survive the loss of its owner with the same SAs.

use testbed_net::vm::{Vm, image};
use testbed_net::world::content;

use crate::prelude::*;

scenarios! {
    /// strongSwan on the kernel's ESP: protocol 50, ESN, failover, rekey
    "interop::strongswan" => strongswan,
    /// a Libreswan client: protocol 50, ESN, failover, a MOBIKE move
    "interop::libreswan" => libreswan,
    /// Libreswan narrows our child to one pair of networks; the gateway requests the others
    "interop::libreswan_subnets" => libreswan_subnets,
    /// an OpenIKED client `from dynamic`: protocol 50, failover, an IKE SA rekey
    "interop::openiked" => openiked,
}

/// Allows for emulation on a busy host, and for the 75 s during which the gateway retransmits a request.
const TIMEOUT: Duration = Duration::from_secs(300);
const DOWNLOAD_BYTES: u64 = 200_000;
const WHACK: &str = "/usr/libexec/ipsec/whack";

/// A cluster and the virtual machine that is its peer.
struct Setup {
    vm: Vm,
    cluster: Cluster,
    /// Whether the Child SAs must have extended sequence numbers.
    esn: bool,
}

impl Setup {
    /// `connection` holds the keys of `[connections.peer]` besides `local`. All proposals are the defaults.
    fn start(env: &TestEnv, steering: &'static str, connection: &str) -> Result<Setup> {
        image::require()?;
        let toml = format!(
            r#"version = 1
pools.clients.addresses = "{POOL}"
secrets.all = {{ ids = ["*"], psk = {{ file = "clients.psk" }} }}
[connections.peer]
local = {{ id = "gw", auth = "psk" }}
{connection}
"#
        );
        let cluster = Cluster::start(env, ClusterSpec { steering, ..ClusterSpec::relaxed() }, &toml)?;
        // Otherwise the nodes would route what the guest sends in clear, and a broken tunnel would go unnoticed.
        cluster.fabric.add_rule(&format!("iifname out-client ip daddr {NET} drop"))?;
        let vm = Vm::boot(&cluster.client, &cluster.path("vm"))?;
        // The guest takes over the address of the nodes' next hop, with another MAC address.
        cluster.edges().try_for_each(|edge| cluster.machine(edge).ip("neighbour flush all").map(drop))?;
        Ok(Setup { vm, cluster, esn: true })
    }

    fn for_clients(env: &TestEnv, steering: &'static str) -> Result<Setup> {
        let connection =
            format!("remote = {{ auth = \"psk\" }}\npool = \"clients\"\nchildren.net.local_ts = [\"{NET}\"]");
        Setup::start(env, steering, &connection)
    }

    /// Waits until the gateway has exactly one IKE SA, which has Child SAs and satisfies `wanted`.
    fn wait_sa(&self, wanted: impl Fn(&Value) -> bool) -> Result<Value> {
        eventually(TIMEOUT, || {
            std::thread::sleep(Duration::from_secs(1));
            match &self.cluster.any()?.sas()?[..] {
                [sa] if sa["children"][0].is_object() && wanted(sa) => Ok(sa.clone()),
                sas => Err(format!("the gateway has {sas:?}").into()),
            }
        })
    }

    /// Returns the client's leased address.
    fn inner(&self) -> Result<String> {
        Ok(self.wait_sa(|_| true)?["inner_addresses"][0].as_str().context("no inner address")?.to_owned())
    }

    /// Waits until the server answers a ping from the inner address `source`.
    fn ping(&mut self, source: &str) -> Result {
        eventually(TIMEOUT, || self.vm.run(&format!("ping -c 1 -W 1 -I {source} {SERVER}"))).map(drop)
    }

    /// Checks a ping and a download from the client's leased address.
    fn check_traffic(&mut self) -> Result {
        let inner = self.inner()?;
        self.ping(&inner)?;
        let hash =
            self.vm.run(&format!("wget -q -O - http://{SERVER}/bytes/{DOWNLOAD_BYTES}/1 | sha256sum"))?;
        ensure!(hash.starts_with(&content::hash(1, DOWNLOAD_BYTES)), "the download is damaged: {hash}");
        Ok(())
    }

    /// Returns the SPIs in the guest's kernel, after checking the kind of its SAs and that it rejected no packet.
    fn kernel_spis(&mut self) -> Result<String> {
        let states = self.vm.run("ip xfrm state")?;
        let esn = states.lines().any(|line| line.contains(" flag ") && line.contains("esn"));
        ensure!(esn == self.esn && !states.contains("espinudp"), "the kernel has other SAs:\n{states}");
        let rejected = self.vm.run("awk '/XfrmInState(Seq|Proto)Error/ && $2 > 0' /proc/net/xfrm_stat")?;
        ensure!(rejected.trim().is_empty(), "the kernel counted replayed or damaged packets: {rejected}");
        self.vm.run("ip xfrm state | grep -o 'spi 0x[0-9a-f]*' | sort")
    }

    /// Kills the tunnel's owner between two runs of `traffic`, and checks that the SAs stay.
    fn check_failover(&mut self, traffic: impl Fn(&mut Setup) -> Result) -> Result {
        traffic(self)?;
        let (before, spis) = (self.wait_sa(|_| true)?, self.kernel_spis()?);
        self.cluster.kill(Edge::named(before["owner"].as_str().context("the tunnel has no owner")?)?)?;
        traffic(self)?;
        let after = self.wait_sa(|sa| sa["owner"] != before["owner"])?;
        ensure!(after["spi_r"] == before["spi_r"], "the IKE SA was replaced: {after}");
        ensure!(self.kernel_spis()? == spis, "the Child SAs were replaced: {after}");
        Ok(())
    }

    /// Has the gateway rekey the IKE SA, and waits until the old one is gone.
    fn rekey(&mut self) -> Result {
        let old = self.wait_sa(|_| true)?;
        self.cluster.any()?.cli_ok(&["rekey", old["spi_r"].as_str().context("no SPI")?])?;
        self.wait_sa(|sa| sa["spi_r"] != old["spi_r"])?;
        self.check_traffic()
    }

    fn expect_no_down_event(&self) -> Result {
        let events = self.cluster.events()?;
        let down = events.iter().find(|(_, event)| event["kind"] == "ike" && event["what"] == "down");
        ensure!(down.is_none(), "the gateway reported {down:?}");
        Ok(())
    }

    /// Starts Libreswan with one connection, `gw`, that has these further settings.
    fn start_libreswan(&mut self, settings: &[&str]) -> Result {
        let settings = settings.join("\n    ");
        self.vm.run(&format!(
            r#"mkdir -p /run/pluto
certutil -N -d sql:/var/lib/ipsec/nss --empty-password
echo '@peer @gw : PSK "{PSK}"' >/etc/ipsec.secrets
echo 'conn gw
    authby=secret
    leftid=@peer
    right={SERVICE}
    rightid=@gw
    esn=yes
    auto=add
    {settings}' >/etc/ipsec.conf
/usr/libexec/ipsec/pluto --config /etc/ipsec.conf --nofork --stderrlog >/dev/console 2>&1 &"#
        ))?;
        eventually(TIMEOUT, || self.vm.run(&format!("sleep 1; {WHACK} --status | grep 'gw.* oriented'")))
            .map(drop)
    }
}

fn strongswan(env: &TestEnv) -> Result {
    let mut setup = Setup::for_clients(env, "announce")?;
    setup.vm.run(&format!(
        r#"echo 'charon {{
    load = random nonce openssl kdf kernel-netlink socket-default vici
}}
swanctl {{
    load = random
}}' >/etc/strongswan.conf
echo 'connections {{ gw {{
    remote_addrs = {SERVICE}
    proposals = aes128gcm16-prfsha256-x25519
    vips = 0.0.0.0
    local {{ auth = psk
        id = peer }}
    remote {{ auth = psk }}
    children {{ net {{ remote_ts = {NET}
        esp_proposals = aes128gcm16-esn
        start_action = start }} }}
}} }}
secrets {{ ike {{ secret = "{PSK}" }} }}' >/etc/swanctl/swanctl.conf
/usr/lib/ipsec/charon >/dev/console 2>&1 &"#
    ))?;
    eventually(TIMEOUT, || setup.vm.run("sleep 1; swanctl --load-creds; swanctl --load-conns"))?;
    setup.check_failover(Setup::check_traffic)?;
    setup.rekey()?;
    setup.expect_no_down_event()
}

fn libreswan(env: &TestEnv) -> Result {
    const MOVED: &str = "198.51.100.101";
    let mut setup = Setup::for_clients(env, "shared-mac")?;
    setup.start_libreswan(&[
        "left=%defaultroute",
        "leftmodecfgclient=yes",
        "leftsubnet=0.0.0.0/0",
        &format!("rightsubnet={NET}"),
        "narrowing=yes",
        "mobike=yes",
    ])?;
    setup.vm.run(&format!("{WHACK} --name gw --initiate"))?;
    setup.check_failover(Setup::check_traffic)?;
    let before = setup.wait_sa(|_| true)?;
    setup.vm.run(&format!("ip address add {MOVED}/24 dev eth0; ip address del {CLIENT}/24 dev eth0"))?;
    let after = setup.wait_sa(|sa| sa["peer_address"].as_str().is_some_and(|it| it.starts_with(MOVED)))?;
    ensure!(after["spi_r"] == before["spi_r"], "the IKE SA was replaced: {after}");
    setup.check_traffic()?;
    setup.expect_no_down_event()
}

fn libreswan_subnets(env: &TestEnv) -> Result {
    const HOSTS: [&str; 2] = ["10.20.0.1", "10.21.0.1"];
    let connection = format!(
        r#"remote = {{ address = "{CLIENT}", id = "peer", auth = "psk" }}
children.net = {{ local_ts = ["{NET}"], remote_ts = ["10.20.0.0/24", "10.21.0.0/24", "10.22.0.0/24"] }}"#
    );
    let mut setup = Setup::start(env, "announce", &connection)?;
    HOSTS.iter().try_for_each(|host| setup.vm.run(&format!("ip address add {host}/32 dev lo")).map(drop))?;
    setup.start_libreswan(&[
        &format!("left={CLIENT}"),
        "leftsubnets={10.20.0.0/24 10.21.0.0/24}",
        &format!("rightsubnets={{{NET}}}"),
    ])?;
    expect_exit(setup.cluster.any()?, &["initiate", "peer", "--timeout", "300s"], 1, "10.22.0.0/24")?;
    let warns = |event: &Value| event["why"].as_str().is_some_and(|why| why.ends_with("10.22.0.0/24"));
    wait_event(&setup.cluster, TIMEOUT, warns).context("the warning of the third network")?;
    setup.check_failover(|setup| HOSTS.iter().try_for_each(|host| setup.ping(host)))
}

fn openiked(env: &TestEnv) -> Result {
    // OpenIKED configures Linux through PF_KEY, which cannot enable ESN.
    let mut setup = Setup { esn: false, ..Setup::for_clients(env, "announce")? };
    setup.vm.run(&format!(
        r#"echo 'ikev2 "gw" active esp from dynamic to {NET} peer {SERVICE} srcid "peer" dstid "gw" psk "{PSK}" request address any iface eth0' >/etc/iked.conf
chmod 600 /etc/iked.conf
openssl ecparam -genkey -name prime256v1 -noout -out /etc/iked/private/local.key
iked -dv >/dev/console 2>&1 &"#
    ))?;
    let route = format!("ip route add {NET} via {SERVICE} src {}", setup.inner()?);
    eventually(TIMEOUT, || setup.vm.run(&route))?;
    setup.check_failover(Setup::check_traffic)?;
    setup.rekey()?;
    setup.expect_no_down_event()
}
