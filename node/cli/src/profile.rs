//! `pontoon profile [USER] --for CLIENT`: writes the file that configures a user's device.

use std::fs::File;
use std::io::Read as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use crypto::Secret;
use crypto::container::Contents;
use node_api::error::{Exit, UserError};
use node_api::output::{Format, Rows};
use node_api::profile::{ClientKind, ProfileSettings, ProfileWritten};
use node_api::rows;
use node_config::read_bounded;
use node_control::call;
use node_control::wire::{HexSecret, ProfileReply};
use node_pki::files::{self, PUBLIC, SECRET};
use node_profile::is_profile;

use super::Context;
use super::user::{explain_unknown, password};

/// The default time limit of the reply, which may wait for a new RSA key.
const TIMEOUT: Duration = Duration::from_secs(60);

/// The size limit of `--ca`, in bytes.
const CA_LEN_MAX: usize = 1 << 20;

/// The bytes by which an earlier profile is recognized.
const OPENING_LEN: u64 = 256;

#[derive(Debug, Args)]
pub struct ProfileArgs {
    /// The name under which the user logs in [default: one profile for all users with passwords]
    #[arg(value_parser = clap::builder::NonEmptyStringValueParser::new())]
    pub user: Option<String>,
    /// The client: apple (also ios, macos), windows, android (the strongSwan app) or swanctl (also linux)
    #[arg(long = "for", value_enum, ignore_case = true, value_name = "CLIENT", hide_possible_values = true)]
    pub client: ClientKind,
    /// The file or directory to write to, or - for stdout [default: USER.mobileconfig, .ps1, .sswan or .conf]
    #[arg(long, value_name = "PATH")]
    pub out: Option<PathBuf>,
    /// The connection to use, if several fit
    #[arg(long, value_name = "NAME")]
    pub connection: Option<String>,
    /// The host name or address at which the client reaches the gateway
    #[arg(long, value_name = "HOST")]
    pub server: Option<String>,
    /// The root CA of the gateway's certificate, if the configuration lacks it
    #[arg(long, value_name = "F")]
    pub ca: Option<PathBuf>,
    /// A file with the user's password, to be put into the profile; - is stdin
    #[arg(long, value_name = "F")]
    pub password_file: Option<PathBuf>,
    /// Issue no certificate, because the device has one
    #[arg(long)]
    pub without_certificate: bool,
    /// Make the device connect and reconnect by itself (apple, swanctl)
    #[arg(long)]
    pub always_on: bool,
    /// Offer ML-KEM, which needs strongSwan 6 (swanctl; apple does so in any case)
    #[arg(long)]
    pub post_quantum: bool,
}

pub fn execute(args: &ProfileArgs, context: &Context) -> Result<Exit, UserError> {
    // Before the call, so that no certificate is issued in vain.
    let path = destination(args, context.global.output)?;
    let user = args.user.as_deref().unwrap_or_default();
    let ca = args.ca.as_deref().map(read_ca).transpose()?;
    let call = |password: Option<Secret>| -> Result<ProfileReply, UserError> {
        let call = call::Profile {
            user: user.to_owned(),
            client: args.client,
            connection: args.connection.clone(),
            server: args.server.clone(),
            ca: ca.clone().map(HexSecret),
            password: password.map(HexSecret),
            without_certificate: args.without_certificate,
            always_on: args.always_on,
            post_quantum: args.post_quantum,
        };
        context.slow_call(call, TIMEOUT).map_err(explain_unknown)
    };
    let given = args.password_file.as_deref().map(|file| password::text_from_file(file, &context.out));
    let mut reply = call(given.transpose()?)?;
    if lacks_password(&reply.settings) && context.has_terminal() {
        let typed = password::prompt(&format!("Password of {user} (empty to add it later): "))?;
        if !typed.is_empty() {
            reply = call(Some(typed))?;
        }
    }
    let serial = reply.settings.serial.clone();
    let done = write(reply, user, path.as_deref(), context).map_err(|error| match serial {
        Some(serial) => error.hint(format!("pontoon pki revoke {user} --serial {serial}   (it was issued)")),
        None => error,
    })?;
    for warning in &done.settings.warnings {
        context.out.warn(&format!("warning: {warning}"));
    }
    match path {
        Some(_) => context.out.document(&done, text, rows)?,
        None => context.out.warn(&text(&done)),
    }
    Ok(Exit::Done)
}

/// swanctl cannot ask for a password, as the other clients do.
fn lacks_password(settings: &ProfileSettings) -> bool {
    settings.client == ClientKind::Swanctl && settings.auth.uses_password() && !settings.has_password
}

/// Returns the file to write, or `None` for stdout. Only an earlier profile is replaced.
fn destination(args: &ProfileArgs, format: Format) -> Result<Option<PathBuf>, UserError> {
    let stem = args
        .user
        .as_deref()
        .unwrap_or("vpn")
        .replace(|c: char| !c.is_alphanumeric() && !"@.-".contains(c), "_");
    let name = format!("{}.{}", stem.trim_start_matches(['.', '-']), args.client.extension());
    let path = match &args.out {
        None => PathBuf::from(name),
        Some(out) if out.as_os_str() == "-" && format == Format::Table => return Ok(None),
        Some(out) if out.as_os_str() == "-" => {
            return Err(UserError::usage("--out - cannot be combined with -o"));
        }
        Some(out) if out.is_dir() => out.join(name),
        Some(out) => out.clone(),
    };
    let is_replaceable = || {
        let mut opening = Vec::new();
        let read = File::open(&path).and_then(|file| file.take(OPENING_LEN).read_to_end(&mut opening));
        read.is_ok_and(|len| len == 0 || is_profile(&opening))
    };
    if path.symlink_metadata().is_ok_and(|found| !found.is_file() || !is_replaceable()) {
        let what = format!("{} exists and is not a profile; it was not replaced", path.display());
        return Err(UserError::usage(what).hint("choose another name with --out"));
    }
    match path.parent().filter(|dir| !dir.as_os_str().is_empty() && !dir.is_dir()) {
        Some(dir) => Err(UserError::usage(format!("there is no directory {}", dir.display()))),
        None => Ok(Some(path)),
    }
}

/// Reads certificates in PEM or DER. A key in the same file stays out of the request.
fn read_ca(path: &Path) -> Result<Secret, UserError> {
    let unusable = |why: String| UserError::usage(format!("cannot use {}", path.display())).why(why);
    let bytes = Secret::from(read_bounded(path, CA_LEN_MAX).map_err(unusable)?);
    let contents = Contents::open(bytes.as_bytes(), None).map_err(|why| unusable(why.to_string()))?;
    Ok(Contents { key: None, ..contents }.to_pem())
}

fn write(
    reply: ProfileReply,
    user: &str,
    path: Option<&Path>,
    context: &Context,
) -> Result<ProfileWritten, UserError> {
    let ProfileReply { settings, content: HexSecret(content), key, passphrase } = reply;
    let mut key_file = None;
    if let Some(HexSecret(key)) = key {
        // swanctl loads the keys in `private`, beside its main file.
        let dir = path.and_then(Path::parent).unwrap_or(Path::new(""));
        let dir = dir.parent().filter(|_| dir.ends_with("conf.d")).unwrap_or(dir).join("private");
        let file = dir.join(key_name(user, settings.serial.as_deref().unwrap_or_default())?);
        files::create_dir(&dir)?;
        files::write(&file, key.as_bytes(), SECRET)?;
        key_file = Some(file.display().to_string());
    }
    let mode = if settings.has_secret || lacks_password(&settings) { SECRET } else { PUBLIC };
    match path {
        Some(path) => files::write(path, content.as_bytes(), mode)?,
        None => context.out.print(&String::from_utf8_lossy(content.as_bytes()))?,
    }
    Ok(ProfileWritten {
        file: path.map_or("-".to_owned(), |path| path.display().to_string()),
        key_file,
        passphrase: passphrase.map(|HexSecret(it)| String::from_utf8_lossy(it.as_bytes()).into_owned()),
        settings,
    })
}

/// Returns the name of the key's file. Root may run this command, so a confined daemon must not be able to choose a path.
fn key_name(user: &str, serial: &str) -> Result<String, UserError> {
    if serial.is_empty() || !serial.bytes().all(|digit| digit.is_ascii_hexdigit()) {
        return Err(UserError::failed("the node has sent an invalid serial number; nothing was written"));
    }
    Ok(format!("{}-{serial}.key", user.replace('/', "_")))
}

fn text(done: &ProfileWritten) -> String {
    let ProfileWritten { file, key_file, passphrase, settings } = done;
    let ProfileSettings { user, name, connection, server, server_id, .. } = settings;
    let place = if file == "-" { "the profile" } else { file };
    let users = if user.is_empty() { "all users" } else { user };
    let mut lines = vec![format!("wrote {place} for {users}, connection {connection}")];
    let mut detail = |label: &str, value: String| lines.push(format!("  {label:<10}  {value}"));
    detail("server", format!("{server} as {server_id}   (--server sets another address)"));
    for child in &settings.children {
        detail("routes", child.routes.join(", "));
    }
    if !settings.dns.is_empty() {
        detail("dns", settings.dns.join(", "));
    }
    if let Some(key_file) = key_file {
        detail("key", key_file.clone());
    }
    if let Some(passphrase) = passphrase {
        detail("passphrase", format!("{passphrase}   (the device asks for it; send it separately)"));
    }
    if settings.has_secret {
        lines.push(
            "The profile contains a secret: send it over a protected channel, then delete it.".to_owned(),
        );
    }
    if lacks_password(settings) {
        lines.push(
            "The password is missing: enter it in the file's `secrets`, or use --password-file.".to_owned(),
        );
    }
    let base =
        Path::new(file).file_name().filter(|_| file != "-").map_or("FILE".into(), |it| it.to_string_lossy());
    lines.push(match settings.client {
        ClientKind::Apple => "next:  open the file on the device, and install it in Settings".to_owned(),
        ClientKind::Android => "next:  in the strongSwan app, choose Import VPN profile".to_owned(),
        ClientKind::Windows => format!("next:  as an administrator, run  powershell -ExecutionPolicy Bypass -File {base}"),
        ClientKind::Swanctl => {
            let key = if key_file.is_some() { " and the key to /etc/swanctl/private/" } else { "" };
            let initiate = settings.children.iter().filter(|_| !settings.always_on).map(|it| format!("\n       swanctl --initiate --ike {name} --child {}", it.name));
            let initiate: String = initiate.collect();
            format!("next:  copy the file to /etc/swanctl/conf.d/{key} on the client, and run\n       swanctl --load-all{initiate}")
        }
    });
    if let Some(serial) = &settings.serial {
        lines.push(format!("undo:  pontoon pki revoke {user} --serial {serial}"));
    }
    lines.join("\n")
}

fn rows(it: &ProfileWritten) -> Rows {
    rows!(it =>
        file, user = it.settings.user, connection = it.settings.connection, server = it.settings.server,
        serial = it.settings.serial.as_deref().unwrap_or_default(),
        key_file = it.key_file.as_deref().unwrap_or_default(),
        passphrase = it.passphrase.as_deref().unwrap_or_default()
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_stays_in_its_directory() {
        for (user, serial, expected) in [
            ("anna@example.org", "0af3", Some("anna@example.org-0af3.key")),
            ("../anna", "0af3", Some(".._anna-0af3.key")),
            ("anna", "/../../etc/gw", None),
            ("anna", "", None),
        ] {
            assert_eq!(key_name(user, serial).ok().as_deref(), expected);
        }
    }
}
