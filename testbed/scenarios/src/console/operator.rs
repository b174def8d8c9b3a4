//! The console's lists, their URLs and the operator's actions, in headless Chromium.

use testbed_net::browser::Browser;

use crate::eap::mschapv2;
use crate::prelude::*;

scenarios! {
    /// connections, users, sessions and revisions have URLs; only an operator's token drains, closes and disables
    "console::operator" => run,
}

const API: &str = "127.0.0.1:9443";
const USER: &str = "anna";
const PASSWORD: &str = "a password for the console's test";
const COMMENT: &str = "add <b>Lyon</b>";
const TIMEOUT: Duration = Duration::from_secs(60);

fn run(env: &TestEnv) -> Result {
    Browser::require()?;
    let root = Ca::root("test");
    let gateway = password_gateway(env, &root, Key::Rsa, "the password in [secrets]")?.toml();
    let mut cluster = Cluster::build(env, ClusterSpec::wan())?;
    let [edge, drained, _] = edges(&cluster)?;
    cluster
        .restart_with_node_toml(edge, |it| it.replace("[control]", &format!("[control]\napi = \"{API}\"")))?;
    cluster.form(3, &gateway)?;
    let (node, client) = (cluster.node(edge), cluster.start_client(&mschapv2::settings())?);
    let [file, password] =
        ["site.toml", "password"].map(|it| cluster.path(&format!("{edge}/{it}")).display().to_string());
    std::fs::write(&file, gateway + &refusing_site())?;
    node.cli_ok(&["config", "apply", &file, "--comment", COMMENT])?;
    std::fs::write(&password, PASSWORD)?;
    for name in [USER, "ben"] {
        node.cli_ok(&["user", "add", name, "--password-file", &password, "--group", "staff"])?;
    }
    client.connect(&Connection::ipv4_client(USER).with_password(USER, PASSWORD, &root))?;

    let mut browser = Browser::start(cluster.machine(edge), &env.path("browser"))?;
    browser.accept_any_certificate()?;
    check_lists(&mut browser)?;
    check_read_only(&mut browser, node)?;
    let token = sign_in(&mut browser, node, "operator")?;
    check_cross_site(&mut browser, node, &token)?;
    check_actions(&mut browser, node, &client, drained)?;

    sign_in(&mut browser, node, "admin")?;
    open(&mut browser, &format!("https://{API}/console/#revisions?revision=2"))?;
    browser.wait_for_text("#revisions pre", "[connections.lyon]")?;
    ensure!(
        browser.evaluate(&format!("document.body.textContent.includes({})", json!(PSK)))? == false,
        "a key is shown"
    );
    node.cli_ok(&["api", "token", "revoke", "admin"])?;
    browser.wait_for_text("#token-error", "not valid")?;
    ensure!(browser.errors.is_empty(), "the page logged errors: {:#?}", browser.errors);
    Ok(())
}

/// A site at the client's address, whose strongSwan has no such connection.
fn refusing_site() -> String {
    format!(
        r#"
[connections.lyon]
local  = {{ id = "gw", auth = "psk" }}
remote = {{ address = "{CLIENT}", id = "lyon", auth = "psk" }}
start  = "always"
children.net = {{ local_ts = ["{NET}"], remote_ts = ["10.20.0.0/24"] }}
[secrets.lyon]
ids = ["lyon"]
psk = "{PSK}"
"#
    )
}

/// Reloads the page, so that only its URL determines the view.
fn open(browser: &mut Browser, url: &str) -> Result {
    browser.open("about:blank")?;
    browser.open(url)
}

/// Waits for `condition`, and again after loading the URL that the page then has.
fn expect_shared(browser: &mut Browser, condition: &str) -> Result {
    browser.wait_until(condition)?;
    let url = browser.evaluate("location.href")?;
    open(browser, url.as_str().context("no URL")?)?;
    browser.wait_until(condition)
}

fn check_lists(browser: &mut Browser) -> Result {
    let console = format!("http://{METRICS}/console/");
    browser.open(&console)?;
    for mark in ["#site-down", "#connection-rows .badge", "#health"] {
        browser.wait_for_text(mark, "down")?;
    }
    browser.click("#connection-rows a")?;
    expect_shared(browser, r"/^lyon\s+down.*\([A-Z_]+\)/s.test(one('#connections-rows').innerText)")?;
    browser.click("nav [href='#users']")?;
    browser.wait_for_text("#users-rows", "ben")?;
    browser.type_into("#users input", "NN")?;
    browser.click("#users form button")?;
    expect_shared(
        browser,
        r"/^anna\s+active\s+staff\s+–\s+1\s+\d{4}-[^b]*$/.test(one('#users-rows').innerText)",
    )?;
    browser.click("#users-rows a")?;
    expect_shared(
        browser,
        "/^anna.*open/s.test(one('#sessions-rows').innerText) && one('[name=peer]').value == 'anna'",
    )?;
    for (view, selector, text) in [
        ("sessions?since=2020-01-01T00:00Z", "#sessions-rows", USER),
        ("sessions?until=2020-01-01T00:00Z", "#sessions-rows", "No session matches"),
        ("sessions?address=x", "#sessions-rows", "not an IP address"),
        ("revisions", "#revisions-rows", COMMENT),
        ("timeline?kind=tunnels", "#event-rows", "anna connected"),
        ("unknown", "#verdict", "nodes up"),
    ] {
        browser.open(&format!("{console}#{view}"))?;
        browser.wait_for_text(selector, text)?;
    }
    browser.type_into("#search", "a&b")?;
    expect_shared(
        browser,
        "one('#search').value == 'a&b' && /No tunnel matches/.test(one('#tunnel-rows').innerText)",
    )
}

/// Neither loopback, nor the console's token, nor a viewer's token can change anything.
fn check_read_only(browser: &mut Browser, node: &Pontoon) -> Result {
    let token = node.json(&["console"])?["token"].as_str().context("no token")?.to_owned();
    ensure!(browser.evaluate("all('[data-action]').length")? == 0, "actions on loopback");
    expect_post(browser, "/v1/user/disable", &token, 404)?;
    expect_post(browser, "/console/api/users", &token, 405)?;
    let viewer = sign_in(browser, node, "viewer")?;
    ensure!(browser.evaluate("all('[data-action]').length")? == 0, "actions for a viewer");
    for (token, status) in [("", 401), (token.as_str(), 401), (viewer.as_str(), 403)] {
        expect_post(browser, "/v1/user/disable", token, status)?;
    }
    Ok(())
}

/// A page of another origin changes nothing while an operator is signed in, even with the token.
fn check_cross_site(browser: &mut Browser, node: &Pontoon, token: &str) -> Result {
    let (url, logged) = (format!("https://{API}/v1/user/disable"), browser.errors.len());
    browser.open(&format!("http://{METRICS}/readyz"))?;
    browser.wait_for_text("body", "ready")?;
    expect_post(browser, &url, token, 0)?;
    let options = json!({"method": "POST", "mode": "no-cors", "credentials": "include", "body": json!({"name": USER}).to_string()});
    browser.evaluate(&format!("fetch('{url}', {options}).then(() => 0, () => 0)"))?;
    expect_text(&browser.errors.split_off(logged).concat(), &["blocked by CORS policy"])?;
    expect_user(node, "active")
}

fn check_actions(browser: &mut Browser, node: &Pontoon, client: &Charon, drained: Edge) -> Result {
    browser.open(&format!("https://{API}/console/"))?;
    act(browser, &format!("[data-action=drain][value={drained}]"), "Moved ")?;
    browser.wait_for_text(&format!("#node-rows [data-node={drained}]"), "Drained")?;
    act(browser, "[data-action=undrain]", "can own segments again")?;

    browser.wait_for_text("#tunnel-rows", USER)?;
    browser.click("#tunnel-rows button")?;
    act(browser, "[data-action=close]", "The tunnel is closed")?;
    wait_no_sas(client, node, TIMEOUT)?;
    client.initiate(USER)?;

    browser.click("nav [href='#users']")?;
    browser.wait_for_text("#users-rows", USER)?;
    browser.click("[data-action=disable]")?;
    browser.wait_for_text("#confirm-title", "Disable anna?")?;
    browser.click("#confirm-cancel")?;
    expect_user(node, "active")?;
    act(browser, "[data-action=disable]", "closed 1 tunnel")?;
    expect_user(node, "disabled")?;
    wait_no_sas(client, node, TIMEOUT)?;
    act(browser, "[data-action=enable]", "Enabled")?;
    browser.wait_for_text("[data-action=disable][value=anna]", "Disable")?;
    node.cli_ok(&["user", "remove", "ben"])?;
    act(browser, "[data-action=disable][value=ben]", "no user")?;
    let audit = node.cli_ok(&["audit"])?;
    for call in ["drain", "terminate", "disable"] {
        ensure!(
            audit.lines().any(|line| line.contains(call) && line.contains("operator")),
            "no {call} in {audit}"
        );
    }
    Ok(())
}

/// Signs in at a shared URL with a new token that is named after its role, and returns the token.
fn sign_in(browser: &mut Browser, node: &Pontoon, role: &str) -> Result<String> {
    let token = node.cli_ok(&["api", "token", "create", role, "--role", role])?.trim().to_owned();
    open(browser, &format!("https://{API}/console/#users"))?;
    browser.wait_until("['live', 'locked'].includes(document.body.dataset.state)")?;
    if browser.evaluate("one('#sign-in').hidden")? == true {
        // The old page can show the form too, and the new one has it visible until all style sheets are loaded.
        browser.evaluate("window.isOld = true")?;
        browser.click("#sign-out")?;
        browser.wait_until("!window.isOld && document.body?.dataset.state == 'locked'")?;
        browser.wait_for_text("#sign-in", "token")?;
    }
    browser.type_into("#token", &token)?;
    browser.click("#sign-in button")?;
    browser.wait_for_text("#caller", role)?;
    browser.wait_for_text("#users-rows", USER).map(|()| token)
}

/// Clicks the button of an action, confirms it, and waits for its outcome.
fn act(browser: &mut Browser, button: &str, outcome: &str) -> Result {
    browser.wait_for_text(button, "")?;
    browser.click(button)?;
    browser.wait_for_text("#confirm-title", "?")?;
    browser.click("#confirm-accept")?;
    browser.wait_for_text("#confirm-text", outcome)?;
    browser.click("#confirm-cancel")
}

/// Posts the user's name from the open page. The status is 0 if the browser blocks the request.
fn expect_post(browser: &mut Browser, url: &str, token: &str, expected: u16) -> Result {
    let headers = json!({"Authorization": format!("Bearer {token}"), "Content-Type": "application/json"});
    let options = json!({"method": "POST", "headers": headers, "body": json!({"name": USER}).to_string()});
    let status = browser.evaluate(&format!("fetch('{url}', {options}).then(it => it.status, () => 0)"))?;
    ensure!(status == expected, "{url} returned {status} instead of {expected}");
    Ok(())
}

fn expect_user(node: &Pontoon, state: &str) -> Result {
    let user = &node.json(&["user", "list"])?["users"][0];
    ensure!(user["name"] == USER && user["state"] == state, "not {state}: {user}");
    Ok(())
}
