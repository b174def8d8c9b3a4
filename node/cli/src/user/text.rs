//! The output of `pontoon user`, as text and as rows.

use std::net::IpAddr;

use node_api::output::Rows;
use node_api::{Unanswered, User, UserAction, UserChanged, Users, variant_name};

pub fn changed(changed: &UserChanged) -> String {
    let UserChanged { action, user, password_changed, previous_addresses, closed, .. } = changed;
    let (name, argument) = (&user.name, quoted(&user.name));
    let is_moved = user.addresses != *previous_addresses;
    let mut lines = vec![match action {
        UserAction::Add => format!("added the user {name}"),
        UserAction::Update if *password_changed => format!("changed the password of {name}"),
        UserAction::Update => format!("kept the password of {name}"),
        UserAction::Remove => format!("removed the user {name} and closed {}", tunnels(*closed)),
    }];
    lines
        .extend(changed.password.iter().map(|password| format!("password:  {password}   (not shown again)")));
    if *action != UserAction::Remove {
        if !user.addresses.is_empty() {
            lines.push(format!("fixed address:  {}", joined(&user.addresses, ", ")));
        } else if is_moved {
            lines.push("fixed address:  none".to_owned());
        }
        if *closed > 0 {
            lines.push(format!("closed {} that used the address", tunnels(*closed)));
        }
        if user.tunnels > 0 {
            lines.push(format!(
                "note:  the change applies from the next login; to close the user's {} now:  pontoon terminate --peer {argument}",
                tunnels(user.tunnels)
            ));
        }
    }
    lines.extend(changed.notices.iter().map(|notice| format!("note:  {notice}")));
    let options: String = previous_addresses.iter().map(|address| format!(" --address {address}")).collect();
    let undo = match action {
        UserAction::Add => format!("pontoon user remove {argument}"),
        UserAction::Remove => format!("pontoon user add {argument}{options}   (the password is not kept)"),
        UserAction::Update => {
            let password = if *password_changed { " --password-file OLD" } else { "" };
            let addresses = match (is_moved || !password_changed, options.is_empty()) {
                (false, _) => "",
                (true, true) => " --no-address",
                (true, false) => options.as_str(),
            };
            format!("pontoon user passwd {argument}{password}{addresses}")
        }
    };
    format!("{}\n{}undo:  {undo}\n", lines.join("\n"), unanswered(&changed.unanswered))
}

pub fn changed_rows(changed: &UserChanged) -> Rows {
    Rows::pairs(vec![
        ("action", variant_name(&changed.action)),
        ("name", changed.user.name.clone()),
        ("addresses", joined(&changed.user.addresses, ",")),
        ("tunnels", changed.user.tunnels.to_string()),
        ("closed", changed.closed.to_string()),
        ("index", changed.index.to_string()),
        ("password", changed.password.clone().unwrap_or_else(|| "-".to_owned())),
    ])
}

pub fn list(all: &Users) -> String {
    if all.users.is_empty() {
        return "no users; add one with:  pontoon user add NAME\n".to_owned();
    }
    let mut table = Rows::new(&["user", "fixed address", "tunnels>", "password set"]);
    for User { name, addresses, unusable_addresses, tunnels, password_set_at, .. } in &all.users {
        let unusable = match unusable_addresses.is_empty() {
            true => String::new(),
            false => format!(" (in no pool: {})", joined(unusable_addresses, ", ")),
        };
        table.push(vec![
            name.clone(),
            joined(addresses, ", ") + &unusable,
            tunnels.to_string(),
            password_set_at.clone(),
        ]);
    }
    table.table()
}

pub fn list_rows(all: &Users) -> Rows {
    let mut rows =
        Rows::new(&["name", "addresses", "unusable_addresses", "tunnels", "added_at", "password_set_at"]);
    for user in &all.users {
        rows.push(vec![
            user.name.clone(),
            joined(&user.addresses, ","),
            joined(&user.unusable_addresses, ","),
            user.tunnels.to_string(),
            user.added_at.clone(),
            user.password_set_at.clone(),
        ]);
    }
    rows
}

/// Returns one line for each node that has not confirmed a change.
pub fn unanswered(nodes: &[Unanswered]) -> String {
    let line = |Unanswered { node, why }: &Unanswered| {
        format!(
            "note:  {node} has not confirmed the change, because {why}; it applies it when it catches up\n"
        )
    };
    nodes.iter().map(line).collect()
}

/// Quotes a name for a POSIX shell, if necessary.
pub fn quoted(name: &str) -> String {
    match name.chars().all(|c| c.is_alphanumeric() || "@._-+".contains(c)) {
        true => name.to_owned(),
        false => format!("'{}'", name.replace('\'', r"'\''")),
    }
}

fn tunnels(count: u64) -> String {
    format!("{count} tunnel{}", if count == 1 { "" } else { "s" })
}

fn joined(addresses: &[IpAddr], separator: &str) -> String {
    match addresses {
        [] => "-".to_owned(),
        _ => addresses.iter().map(IpAddr::to_string).collect::<Vec<_>>().join(separator),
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
            (UserAction::Update, false, ip(8), r"passwd 'o'\''neil' --address 10.99.0.8"),
            (UserAction::Update, true, Vec::new(), r"passwd 'o'\''neil' --password-file OLD --no-address"),
            (
                UserAction::Remove,
                false,
                ip(7),
                r"add 'o'\''neil' --address 10.99.0.7   (the password is not kept)",
            ),
        ] {
            let user = User {
                name: "o'neil".into(),
                addresses: ip(7),
                unusable_addresses: Vec::new(),
                tunnels: 0,
                added_at: String::new(),
                password_set_at: String::new(),
            };
            let text = changed(&UserChanged {
                action,
                user,
                password_changed,
                previous_addresses,
                closed: 0,
                index: 9,
                notices: Vec::new(),
                unanswered: Vec::new(),
                password: None,
            });
            assert!(text.ends_with(&format!("\nundo:  pontoon user {undo}\n")), "{text}");
        }
    }
}
