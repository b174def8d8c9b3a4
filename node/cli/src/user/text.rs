//! The output of `pontoon user`, as text and as rows.

use std::net::IpAddr;

use node_api::output::{Rows, counted, shell_quoted};
use node_api::{Unanswered, User, UserAction, UserChanged, Users, rows};

pub fn changed(changed: &UserChanged) -> String {
    let UserChanged { action, user, password_changed, previous_addresses, closed, .. } = changed;
    let (name, argument) = (&user.name, shell_quoted(&user.name));
    let is_moved = user.addresses != *previous_addresses;
    let mut lines = vec![match action {
        UserAction::Add => format!("added the user {name}"),
        UserAction::Update if *password_changed => format!("changed the password of {name}"),
        UserAction::Update => format!("kept the password of {name}"),
        UserAction::Remove => format!("removed the user {name} and closed {}", counted(*closed, "tunnel")),
    }];
    lines
        .extend(changed.password.iter().map(|password| format!("password:  {password}   (not shown again)")));
    if *action != UserAction::Remove {
        if !user.addresses.is_empty() {
            lines.push(format!("fixed address:  {}", joined(&user.addresses)));
        } else if is_moved {
            lines.push("fixed address:  none".to_owned());
        }
        if *closed > 0 {
            lines.push(format!("closed {} that used the address", counted(*closed, "tunnel")));
        }
        if user.tunnels > 0 {
            lines.push(format!(
                "note:  the change applies from the next login; to close the user's {} now:  pontoon terminate --peer {argument}",
                counted(user.tunnels, "tunnel")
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
    let mut table = Rows::new(&["user", "fixed address", "tunnels>", "password set"]);
    for User { name, addresses, unusable_addresses, tunnels, password_set_at, .. } in &all.users {
        let unusable = match unusable_addresses.is_empty() {
            true => String::new(),
            false => format!(" (in no pool: {})", joined(unusable_addresses)),
        };
        table.push(vec![
            name.clone(),
            joined(addresses) + &unusable,
            tunnels.to_string(),
            password_set_at.clone(),
        ]);
    }
    table.table()
}

pub fn list_rows(all: &Users) -> Rows {
    rows!(for it in &all.users => name, addresses, unusable_addresses, tunnels, added_at, password_set_at)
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
            (UserAction::Update, false, ip(8), r"passwd 'o'\''neil' --address 10.99.0.8"),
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
                index: 9,
                notices: Vec::new(),
                unanswered: Vec::new(),
                password: None,
            });
            assert!(text.ends_with(&format!("\nundo:  pontoon user {undo}\n")), "{text}");
        }
    }
}
