//! The output of `pontoon user`, as text and as rows.

use std::fmt::Display;
use std::net::IpAddr;

use node_api::output::{Rows, cell, counted, or_dash, shell_quoted};
use node_api::{Unanswered, User, UserAction, UserChanged, UserState, Users, rows, table, variant_name};

use crate::time;

pub fn changed(changed: &UserChanged) -> String {
    // A daemon of an older release reports only the previous addresses.
    let unchanged = || User { addresses: changed.previous_addresses.clone(), ..changed.user.clone() };
    let previous = changed.previous.clone().unwrap_or_else(unchanged);
    let mut lines = match changed.action {
        UserAction::Remove => removal(changed),
        UserAction::Add | UserAction::Update => change(changed, &previous),
    };
    lines.extend(changed.notices.iter().map(|notice| format!("note:  {notice}")));
    let undo = undo(changed, &previous).map(|undo| format!("undo:  pontoon user {undo}\n"));
    format!("{}\n{}{}", lines.join("\n"), unanswered(&changed.unanswered), undo.unwrap_or_default())
}

fn removal(UserChanged { user, closed, revoked, .. }: &UserChanged) -> Vec<String> {
    let mut lines = vec![format!("removed the user {} and closed {}", user.name, counted(*closed, "tunnel"))];
    match revoked.as_deref() {
        Some([]) => {}
        Some(all) => lines.push(format!("revoked {} permanently", counted(all.len() as u64, "certificate"))),
        None => lines.push(format!(
            "note:  the daemon's release does not revoke a user's certificates:  pontoon pki revoke {}",
            shell_quoted(&user.name)
        )),
    }
    lines
}

fn change(changed: &UserChanged, previous: &User) -> Vec<String> {
    let UserChanged { action, user, password_changed, closed, .. } = changed;
    let (name, is_moved) = (&user.name, user.addresses != previous.addresses);
    let mut lines = vec![match (is_disabled(previous), is_disabled(user)) {
        _ if *action == UserAction::Add => format!("added the user {name}"),
        _ if *password_changed => format!("changed the password of {name}"),
        (false, true) => format!("disabled the user {name}"),
        (true, false) => format!("enabled the user {name}"),
        _ if options(previous, user).is_empty() => format!("the user {name} is unchanged"),
        _ => format!("changed the user {name} and kept the password"),
    }];
    lines
        .extend(changed.password.iter().map(|password| format!("password:  {password}   (not shown again)")));
    let mut show = |label: &str, value: fn(&User) -> String| match (value(user), value(previous)) {
        (new, _) if new != "-" => lines.push(format!("{label}:  {new}")),
        (_, old) if old != "-" => lines.push(format!("{label}:  none")),
        _ => {}
    };
    show("fixed address", |it| joined(&it.addresses));
    show("groups", |it| cell(&it.groups));
    show("expiry", |it| local(&it.expires_at));
    if user.state != UserState::Active {
        lines.push(format!("state:  {}; closed {}", variant_name(&user.state), counted(*closed, "tunnel")));
    } else if *closed > 0 {
        lines.push(format!("closed {} that used the address", counted(*closed, "tunnel")));
    }
    if user.tunnels > 0 && *action == UserAction::Update && (*password_changed || is_moved) {
        lines.push(format!(
            "note:  a new password or address applies from the next login; to close the user's {} now:  pontoon terminate --peer {}",
            counted(user.tunnels, "tunnel"),
            shell_quoted(name)
        ));
    }
    lines
}

/// Returns the arguments of `pontoon user` that restore `previous`, if anything has changed.
fn undo(UserChanged { action, user, password_changed, .. }: &UserChanged, previous: &User) -> Option<String> {
    let (name, back) = (shell_quoted(&user.name), options(user, previous));
    Some(match (action, is_disabled(previous), is_disabled(user)) {
        (UserAction::Add, ..) => format!("remove {name}"),
        (UserAction::Remove, ..) => {
            format!("add {name}{}   (the password is not kept)", options(&User::default(), previous))
        }
        (_, false, true) => format!("enable {name}"),
        (_, true, false) => format!("disable {name}"),
        _ if *password_changed => format!("passwd {name} --password-file OLD{back}"),
        _ if back.is_empty() => return None,
        _ => format!("set {name}{back}"),
    })
}

/// Returns the options that turn the user `from` into `to`.
fn options(from: &User, to: &User) -> String {
    fn list<T: PartialEq + Display>(option: &str, from: &[T], to: &[T]) -> String {
        match to {
            _ if from == to => String::new(),
            [] => format!(" --no-{option}"),
            _ => to.iter().map(|value| format!(" --{option} {value}")).collect(),
        }
    }
    let mut options =
        list("address", &from.addresses, &to.addresses) + &list("group", &from.groups, &to.groups);
    if from.expires_at != to.expires_at {
        let time = to.expires_at.as_deref().map_or("never".to_owned(), time::local);
        options += &format!(" --expires {}", shell_quoted(&time));
    }
    options
}

fn is_disabled(user: &User) -> bool {
    user.state == UserState::Disabled
}

fn local(time: &Option<String>) -> String {
    or_dash(&time.as_deref().map(time::local))
}

pub fn changed_rows(it: &UserChanged) -> Rows {
    rows!(it =>
        action, name = it.user.name, addresses = it.user.addresses, tunnels = it.user.tunnels, closed, index,
        password
    )
}

pub fn list(all: &Users) -> String {
    if all.users.is_empty() {
        return "no users; add one with:  pontoon user add NAME\n".to_owned();
    }
    let unusable = |user: &User| match &user.unusable_addresses[..] {
        [] => String::new(),
        addresses => format!(" (in no pool: {})", joined(addresses)),
    };
    let table = table!(for it in &all.users =>
        "user" = it.name,
        "groups" = cell(&it.groups),
        "state" = variant_name(&it.state),
        "expires" = local(&it.expires_at),
        "fixed address" = joined(&it.addresses) + &unusable(it),
        "tunnels>" = it.tunnels,
        "last login" = local(&it.last_login_at),
        "password set" = time::local(&it.password_set_at),
    );
    format!("{}time zone: {}\n", table.table(), time::zone())
}

pub fn list_rows(all: &Users) -> Rows {
    rows!(for it in &all.users =>
        name, addresses, unusable_addresses, tunnels, added_at, password_set_at, groups, state, expires_at,
        last_login_at
    )
}

/// Returns one line for each node that has not confirmed a change.
pub fn unanswered(nodes: &[Unanswered]) -> String {
    let line = |Unanswered { node, why, .. }: &Unanswered| {
        format!(
            "note:  {node} has not confirmed the change, because {why}; it applies it when it catches up\n"
        )
    };
    nodes.iter().map(line).collect()
}

fn joined(addresses: &[IpAddr]) -> String {
    match addresses {
        [] => "-".to_owned(),
        _ => addresses.iter().map(IpAddr::to_string).collect::<Vec<_>>().join(", "),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn undo_restores_the_previous_addresses_and_quotes_the_name() {
        let ip = |last: u8| vec![IpAddr::from([10, 99, 0, last])];
        for (action, password_changed, previous_addresses, undo) in [
            (UserAction::Add, true, Vec::new(), r"remove 'o'\''neil'"),
            (UserAction::Update, true, ip(7), r"passwd 'o'\''neil' --password-file OLD"),
            (UserAction::Update, false, ip(8), r"set 'o'\''neil' --address 10.99.0.8"),
            (UserAction::Update, true, Vec::new(), r"passwd 'o'\''neil' --password-file OLD --no-address"),
            (
                UserAction::Remove,
                false,
                ip(7),
                r"add 'o'\''neil' --address 10.99.0.7   (the password is not kept)",
            ),
        ] {
            let user = User { name: "o'neil".into(), addresses: ip(7), ..User::default() };
            let text = changed(&UserChanged {
                action,
                user,
                password_changed,
                previous_addresses,
                closed: 0,
                previous: None,
                revoked: None,
                index: 9,
                notices: Vec::new(),
                unanswered: Vec::new(),
                password: None,
            });
            assert!(text.ends_with(&format!("\nundo:  pontoon user {undo}\n")), "{text}");
        }
    }
}
