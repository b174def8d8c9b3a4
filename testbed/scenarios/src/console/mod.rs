//! The web console in headless Chromium, against a real cluster and real clients.

pub(crate) mod operator;

use testbed_net::browser::Browser;

use crate::prelude::*;

scenarios! {
    /// the console shows tunnels, refusals and a failover, needs a token off loopback, and marks stale data
    "console::views" => console,
    /// the console pages and searches a large tunnel list, and its polls repeat no search
    "console::many_tunnels" => many_tunnels,
}

/// Identities that would create elements if the page parsed them. strongSwan reads a name with `=` as a DN.
const MARKUP: &str = "<b><img>&amp;</b>@example.org";
const REFUSED_MARKUP: &str = "<script>alert(1)</script>@example.org";

fn console(env: &TestEnv) -> Result {
    Browser::require()?;
    let mut fixture = ClusterFixture::connected(env, ClusterSpec::relaxed())?;
    fixture.client.connect(&Connection { local_id: MARKUP.into(), ..Connection::client("markup") })?;
    let (local_id, ike) = (REFUSED_MARKUP.into(), "aes128gcm16-prfsha256-x25519".into());
    fixture.client.load(&Connection { ike, ..Connection::client("proposal") })?;
    fixture.client.load(&Connection { local_id, esp: "aes256gcm16".into(), ..Connection::client("esp") })?;
    for refused in ["proposal", "esp"] {
        ensure!(fixture.client.initiate(refused).is_err(), "the gateway accepted the client {refused}");
    }
    fixture.cluster.wait_no_moves()?;
    let owner = fixture.owner()?;
    let other = fixture.cluster.other_than(&[owner])?;
    let mut browser = Browser::start(fixture.cluster.machine(other), &env.path("browser"))?;

    // On loopback, the status page leads to the console, which needs no token.
    browser.open(&format!("http://{METRICS}/"))?;
    check_views(&mut browser, &fixture)?;
    check_search(&mut browser, &fixture)?;
    check_appearance(&mut browser)?;
    check_failover(&mut browser, &mut fixture.cluster, owner)?;
    ensure!(browser.failed_requests.is_empty(), "requests failed: {:?}", browser.failed_requests);

    let exposed = format!("{}:9477", owner.link());
    let node_toml = fixture.cluster.path(&format!("{owner}/node.toml"));
    std::fs::write(&node_toml, std::fs::read_to_string(&node_toml)?.replace(METRICS, "0.0.0.0:9477"))?;
    fixture.cluster.restart_and_wait(owner)?;
    browser.wait_for_text("#figures", "3 of 3")?;
    let token = check_token_rule(&mut browser, &fixture.cluster, owner, other)?;
    check_stale_data(&mut browser, &mut fixture.cluster, owner)?;

    ensure!(browser.errors.is_empty(), "the page logged errors: {:#?}", browser.errors);
    for url in &browser.requests {
        let is_own =
            [METRICS, exposed.as_str()].iter().any(|host| url.starts_with(&format!("http://{host}/")));
        ensure!(is_own && !url.contains(&token), "the page requested {url}");
    }
    ensure!(fixture.cluster.logs().iter().all(|(_, log)| !log.contains(&token)), "a node logged the token");
    env.note(format_args!("{} requests, all to the node that served the page", browser.requests.len()));
    fixture.ping()
}

fn check_views(browser: &mut Browser, fixture: &ClusterFixture) -> Result {
    browser.wait_for_text("#verdict", "3 of 3 nodes up")?;
    browser.wait_for_text(&format!("[data-node={}]", fixture.cluster.leader()?), "Leader")?;
    browser.wait_until(
        "all('#map button').length == 256 && new Set(all('#map button').map(b => b.dataset.owner)).size == 3",
    )?;
    browser.wait_until("/[23] of 65,/.test(one('#pool-rows').innerText)")?;
    browser.wait_for_text("#connection-rows", "clients")?;
    browser.wait_for_text("#event-rows", "edge-3 joined the cluster")?;
    browser
        .wait_until("all('#tunnel-chart .area').length == 3 && all('#traffic-chart .area').length == 3")?;
    browser.wait_for_text("#attempt-rows", "x25519")?;
    browser.click("#event-kind [value=tunnels]")?;
    for (list, name) in [("#tunnel-rows", MARKUP), ("#attempt-rows", REFUSED_MARKUP), ("#event-rows", MARKUP)]
    {
        browser.wait_for_text(list, name)?;
    }
    let parsed = browser.evaluate("all('main img, main script, #tunnel-rows b, #event-rows b').length")?;
    ensure!(parsed == 0, "a peer's name has become {parsed} elements");
    browser.click("#event-kind [value=cluster]")
}

fn check_search(browser: &mut Browser, fixture: &ClusterFixture) -> Result {
    let inner = fixture.inner()?.to_string();
    let spi = fixture.client.only_sa(ALICE)?.spi_r;
    for (text, names) in
        [("<IMG>", &[MARKUP][..]), (spi.as_str(), &[ALICE]), ("nobody", &[]), ("ALI", &[ALICE])]
    {
        browser.type_into("#search", text)?;
        let listed = "JSON.stringify(all('#tunnel-rows button').map(b => b.textContent))";
        browser.wait_until(&format!("{listed} == {}", json!(json!(names).to_string())))?;
    }
    browser.wait_for_text("#tunnel-rows", &inner)?;
    // The counters come from the owner, which is another node.
    browser.click("#tunnel-rows button")?;
    browser.wait_until(r"/Traffic\s+[1-9][\d.]* k?B in/.test(one('#tunnel-rows .details').innerText)")?;
    browser.click(&format!("#map [value='{}']", u8::from_str_radix(&spi[..2], 16).context("SPI")?))?;
    browser.wait_for_text("#segment-filter", "Segment")?;
    browser.wait_for_text("#tunnel-rows", ALICE)
}

fn check_appearance(browser: &mut Browser) -> Result {
    let red = r"Number(getComputedStyle(document.body).backgroundColor.match(/\d+/)[0])";
    browser.prefer("dark")?;
    browser.wait_until(&format!("{red} < 64"))?;
    browser.prefer("light")?;
    browser.wait_until(&format!("{red} > 192"))?;
    browser.resize(360, 740)?;
    browser
        .wait_until("innerWidth == 360 && all('html, .card').every(e => e.scrollWidth <= e.clientWidth)")?;
    browser.resize(1280, 900)
}

fn check_failover(browser: &mut Browser, cluster: &mut Cluster, owner: Edge) -> Result {
    cluster.kill(owner)?;
    browser.wait_until(&format!(
        r"/Failover: edge-\d took over \d+ segments? from {owner} in/.test(one('#event-rows').innerText)"
    ))?;
    browser.wait_until(&format!(
        "all('#lanes [data-node={owner}] .down').length > 0 && all('#lanes .mark.is-critical').length > 0"
    ))?;
    browser.wait_until(&format!(
        "all('#map button:not(.lost):not([data-owner={owner}])').length == 256 && all('#map .moved').length > 0"
    ))?;
    browser.wait_for_text(&format!("#node-rows [data-node={owner}]"), "Down")?;
    browser.wait_for_text("#health", "node-down")?;
    browser.wait_for_text("#health", "pontoon members remove")?;
    browser.wait_until(&format!("!one('#tunnel-rows .owner').innerText.includes('{owner}')"))
}

/// Opens the console of `exposed`, which listens on all addresses, with the token that `other` prints.
fn check_token_rule(browser: &mut Browser, cluster: &Cluster, exposed: Edge, other: Edge) -> Result<String> {
    // `get` sends no token, and a `Host` that is not a name of loopback.
    for edge in [exposed, other] {
        let node = cluster.node(edge);
        for (path, expected) in
            [("/", 200), ("/metrics", 200), ("/console/api/snapshot", 401), ("/console/api/tunnels", 401)]
        {
            let (code, body) = node.get(path)?;
            ensure!(code == expected, "{path} of {edge} returned {code}: {body}");
        }
        let (_, page) = node.get("/")?;
        ensure!(page.contains("<td>edge-3</td>") && !page.contains("<script"), "the status page: {page}");
    }
    let token = cluster.node(other).json(&["console"])?["token"].as_str().context("no token")?.to_owned();
    let address = format!("http://{}:9477/console/", exposed.link());
    browser.open(&address)?;
    browser.wait_for_text("#sign-in", "Enter the console token")?;
    browser.type_into("#token", "0123456789abcdef0123456789abcdef")?;
    browser.click("#sign-in button")?;
    browser.wait_for_text("#token-error", "not valid")?;
    ensure!(
        browser.evaluate("document.body.textContent.includes('edge-')")? == false,
        "data without a token"
    );
    browser.type_into("#token", &token)?;
    browser.click("#sign-in button")?;
    browser.wait_for_text("#tunnel-rows", ALICE)?;

    let printed = cluster.node(exposed).cli_ok(&["console"])?;
    ensure!(printed.trim() == format!("{address}#token={token}"), "`pontoon console` printed {printed}");
    browser.evaluate("sessionStorage.clear()")?;
    browser.open("about:blank")?;
    browser.open(printed.trim())?;
    browser.wait_for_text("#feed", &format!("Live from {exposed}"))?;
    ensure!(browser.evaluate("location.href")? == *address, "the token stays in the address bar");
    Ok(token)
}

/// Freezes and then kills the node that serves the page.
fn check_stale_data(browser: &mut Browser, cluster: &mut Cluster, serving: Edge) -> Result {
    browser.evaluate("window.notReloaded = true")?;
    let is_live = "document.body.dataset.state == 'live' && one('#stale').hidden && window.notReloaded";
    cluster.pause(serving)?;
    browser.wait_for_text("#stale", "This data is stale")?;
    cluster.resume(serving)?;
    browser.wait_until(is_live)?;
    cluster.kill(serving)?;
    browser.wait_for_text("#stale", "This data is stale")?;
    browser.wait_for_text("#node-rows", "edge-1")?;
    cluster.restart_and_wait(serving)?;
    browser.wait_until(is_live)?;
    browser.wait_for_text("#figures", "3 of 3")
}

fn many_tunnels(env: &TestEnv) -> Result {
    /// More than the page searches again at each poll.
    const TUNNELS: usize = 1_010;
    Browser::require()?;
    let spec = ClusterSpec { nodes: 1, ..ClusterSpec::relaxed() };
    let gateway = Gateway { ike: vec!["aes128gcm16-prfsha256-x25519".into()], ..Gateway::default() };
    let cluster = Cluster::start(env, spec, &gateway.toml())?;
    let population = Population::start(&cluster.client)?;
    population.run(|clients| clients.connect(TUNNELS))?;
    let mut browser = Browser::start(cluster.machine(cluster.leader()?), &env.path("browser"))?;
    browser.open(&format!("http://{METRICS}/console/"))?;
    browser.wait_for_text("#tunnels-note", "1–50 of 1,010")?;
    browser.click("#next")?;
    browser.wait_for_text("#tunnels-note", "51–100 of 1,010")?;

    // A poll notices that a listed tunnel has ended, without a search.
    let spi = browser.evaluate("one('#tunnel-rows tr').dataset.spi")?;
    let spi = spi.as_str().context("no SPI")?;
    cluster.any()?.cli_ok(&["terminate", spi])?;
    browser.wait_for_text("#tunnel-rows tr:first-child", "closed or rekeyed")?;
    let searches = browser.requests.iter().filter(|url| url.contains("search=")).count();
    ensure!(searches == 2, "{searches} searches for two pages");
    browser.click("#relist")?;
    browser.wait_for_text("#tunnels-note", "51–100 of 1,009")?;

    let last = browser.evaluate("one('#tunnel-rows tr:last-child').dataset.spi")?;
    browser.type_into("#search", last.as_str().context("no SPI")?)?;
    browser.wait_for_text("#tunnels-note", "1–1 of 1 ")?;
    ensure!(browser.errors.is_empty(), "the page logged errors: {:#?}", browser.errors);
    Ok(())
}
