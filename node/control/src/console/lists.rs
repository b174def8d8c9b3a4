//! Finds one page of the users or of the session history for a query string.

use node_api::error::UserError;
use node_api::sessions::{SessionQuery, SessionsPage};

use super::query::{PAGE_LEN, SEARCH_LEN_MAX, decode};
use crate::wire::UsersPage;
use crate::{Backend, ControlResult, call};

/// Returns the users after the name `after` whose names contain `search`, in any case.
pub(super) async fn users(backend: &dyn Backend, query: &str) -> ControlResult<UsersPage> {
    let [search, mut after] = parameters(query, ["search", "after"])?;
    let (search, mut users) = (search.unwrap_or_default().trim().to_lowercase(), Vec::new());
    loop {
        let page = backend.call(call::ListUsers { after }).await?;
        users.extend(page.users.into_iter().filter(|user| user.name.to_lowercase().contains(&search)));
        if users.len() > PAGE_LEN || page.next.is_none() {
            let next = users.get(PAGE_LEN).map(|_| users[PAGE_LEN - 1].name.clone());
            users.truncate(PAGE_LEN);
            return Ok(UsersPage { users, next });
        }
        after = page.next;
        tokio::task::yield_now().await;
    }
}

/// A page of sessions whose cursor is text, because JavaScript rounds numbers of 64 bits.
#[derive(serde::Serialize)]
pub(super) struct SessionList {
    #[serde(flatten)]
    found: node_api::sessions::Sessions,
    next: Option<String>,
}

pub(super) async fn sessions(backend: &dyn Backend, query: &str) -> ControlResult<SessionList> {
    let SessionsPage { found, next } = backend.call(call::Sessions { query: session_query(query)? }).await?;
    Ok(SessionList { found, next: next.map(|(start, id)| format!("{start}-{id}")) })
}

fn session_query(query: &str) -> ControlResult<SessionQuery> {
    let [peer, address, since, until, after] =
        parameters(query, ["peer", "address", "since", "until", "after"])?;
    let [since, until] =
        [since, until].map(|it| parsed(it, "a time in Unix milliseconds", |it| it.parse::<u64>().ok()));
    let (since, until) = (since?, until?);
    let during_ms = since.or(until).map(|_| (since.unwrap_or(0), until.unwrap_or(u64::MAX)));
    if during_ms.is_some_and(|(from, to)| from >= to) {
        return Err(UserError::usage("the period must end after it begins"));
    }
    let before = parsed(after, "the cursor of a page", |text| {
        let (start, id) = text.split_once('-')?;
        start.parse().ok().zip(id.parse().ok())
    })?;
    let address = parsed(address, "an IP address", |text| text.parse().ok())?;
    Ok(SessionQuery { peer, address, during_ms, before, limit: PAGE_LEN as u32, ..SessionQuery::default() })
}

fn parsed<T>(text: Option<String>, expected: &str, parse: fn(&str) -> Option<T>) -> ControlResult<Option<T>> {
    text.map(|text| parse(&text).ok_or_else(|| UserError::usage(format!("{text:?} is not {expected}"))))
        .transpose()
}

/// Returns the value of each of `keys`. An empty value counts as absent, and another key is an error.
fn parameters<const N: usize>(query: &str, keys: [&str; N]) -> ControlResult<[Option<String>; N]> {
    let mut values = [const { None }; N];
    for pair in query.split('&').filter(|pair| !pair.is_empty()) {
        let (key, value) = pair.split_once('=').unwrap_or((pair, ""));
        let value = decode(value).filter(|value| value.chars().count() <= SEARCH_LEN_MAX);
        let (index, value) = keys.iter().position(|known| *known == key).zip(value).ok_or_else(|| {
            UserError::usage(format!("invalid parameter {key:?}"))
                .why(format!("expected {}, each of up to {SEARCH_LEN_MAX} characters", keys.join(", ")))
        })?;
        values[index] = Some(value).filter(|value| !value.is_empty());
    }
    Ok(values)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::Fake;

    #[tokio::test]
    async fn users_are_searched_across_the_pages_of_the_daemon() {
        for (query, count, next) in [
            ("", 50, Some("user049")),
            ("after=user049", 50, Some("user099")),
            ("after=user099", 50, None),
            ("search=ER14", 10, None),
            ("search=other", 0, None),
        ] {
            let page = users(&Fake::default(), query).await.unwrap();
            assert_eq!((page.users.len(), page.next.as_deref()), (count, next), "{query}");
        }
    }

    #[test]
    fn session_queries_are_parsed_or_rejected() {
        let query = session_query("peer=a+b&address=&since=5&after=7-18446744073709551615").unwrap();
        assert_eq!((query.peer.as_deref(), query.address), (Some("a b"), None));
        assert_eq!((query.during_ms, query.before), (Some((5, u64::MAX)), Some((7, u64::MAX))));
        for invalid in
            ["address=x", "since=x", "until=-1", "since=2&until=2", "after=1", "peer=%ff", "limit=1"]
        {
            assert!(session_query(invalid).is_err(), "{invalid}");
        }
    }
}
