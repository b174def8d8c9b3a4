//! Maps `/v1/NAME` to the call of that name: the request's body holds its arguments, and the response's its document.

use std::sync::Arc;
use std::time::Duration;

use axum::Extension;
use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::{Method, StatusCode, header};
use axum::response::{IntoResponse as _, Response};
use crypto::Secret;
use http_body_util::BodyExt as _;
use node_api as api;
use node_api::error::{Exit, UserError};
use raft_base::blocking::run_blocking;
use schemars::generate::SchemaSettings;
use serde::de::IgnoredAny;
use serde_json::Value;
use tokio::time::timeout;

use super::{DOCUMENT_START, Slot, openapi};
use crate::server::without_values;
use crate::wire::REQUEST_LEN_MAX;
use crate::{Audit, Backend, Call, Caller, ControlResult, Privilege, Row, call, limits};

/// Maximum size in bytes of the arguments of a call that a viewer may make.
const QUERY_LEN_MAX: usize = 64 << 10;
/// The same for the calls about users. The largest import takes half of it, with indentation.
const USERS_LEN_MAX: usize = 16 << 20;
/// Time for a client to send the body.
const BODY_TIMEOUT: Duration = Duration::from_secs(120);
/// Maximum number of IKE SAs in the response of `/v1/sas`, which is built in memory.
const SAS_MAX: usize = 10_000;

pub(super) async fn serve(
    State(backend): State<Arc<dyn Backend>>,
    Extension(caller): Extension<Caller>,
    Extension(slot): Extension<Slot>,
    request: Request,
) -> Response {
    let (head, mut body) = request.into_parts();
    let path = head.uri.path().strip_prefix("/v1/").unwrap_or_default();
    if path == "openapi.json" && head.method == Method::GET {
        return json(StatusCode::OK, openapi().to_string().into_bytes());
    }
    let row = match find(path) {
        Ok(row) => row,
        Err(error) => return failure(StatusCode::NOT_FOUND, &error),
    };
    if let Err(error) = caller.authorize(row) {
        // A client that is still sending would see a reset instead of the response.
        let _ = timeout(BODY_TIMEOUT, async { while let Some(Ok(_)) = body.frame().await {} }).await;
        return failure(StatusCode::FORBIDDEN, &error);
    }
    let reads = row.audit == Audit::Never;
    if head.method != Method::POST && !(reads && head.method == Method::GET) {
        let refusal =
            failure(StatusCode::METHOD_NOT_ALLOWED, &UserError::usage(format!("use POST for {path}")));
        return ([(header::ALLOW, if reads { "GET, POST" } else { "POST" })], refusal).into_response();
    }
    if head.uri.query().is_some() {
        let error = UserError::usage("the API takes no query parameters").hint("POST the arguments as JSON");
        return failure(StatusCode::BAD_REQUEST, &error);
    }
    let work = Box::pin(execute(backend, caller, row, body, slot.clone()));
    // A disconnect cancels a read, but a change runs to completion.
    let result = if reads {
        work.await
    } else {
        raft_base::task::spawn(work).await.unwrap_or_else(|it| Err(internal(it)))
    };
    result.map_or_else(
        |error| failure(status_of(error.exit), &error),
        |document| json(StatusCode::OK, document),
    )
}

/// Parses the body of a request for `/v1/PATH`. An empty body stands for `{}`.
pub fn decode(path: &str, body: &[u8]) -> ControlResult<Call> {
    let row = find(path)?;
    limits::check_items(body)?;
    let invalid = |why: String| {
        UserError::usage(format!("invalid arguments for {path}")).why(why).hint("pontoon api schema")
    };
    let body = body.strip_prefix("\u{feff}".as_bytes()).unwrap_or(body).trim_ascii();
    let body: &[u8] = if body.is_empty() { b"{}" } else { body };
    // Only a single value may be embedded below, or the body could name another call.
    serde_json::from_slice::<IgnoredAny>(body).map_err(|error| invalid(without_values(&error)))?;
    let is_empty = body.iter().filter(|byte| !byte.is_ascii_whitespace()).eq(b"{}");
    let body: &[u8] = if is_empty && !row.has_arguments { b"null" } else { body };
    let open = format!("{{\"{}\":\n", path.replace('/', "\":{\""));
    let text = Secret::from([open.as_bytes(), body, "}".repeat(path.split('/').count()).as_bytes()].concat());
    let call: Call = serde_json::from_slice(text.as_bytes()).map_err(|error| {
        match error.to_string().split_once(" at line") {
            // Other messages quote the input, which may be a secret.
            Some((message, _)) if message.starts_with("missing field") => invalid(message.to_owned()),
            _ => invalid(without_values(&error)),
        }
    })?;
    // A type that responses also use ignores unknown fields. In a request, a misspelt one could widen a selection.
    let arguments: Value = serde_json::from_slice(body).map_err(|error| invalid(without_values(&error)))?;
    let mut settings = SchemaSettings::draft2020_12();
    settings.inline_subschemas = true;
    let schema = (row.request)(&mut settings.into_generator());
    match has_only_known_fields(&arguments, schema.as_value()) {
        true => Ok(call),
        false => Err(invalid("a field is unknown".to_owned())),
    }
}

fn has_only_known_fields(value: &Value, schema: &Value) -> bool {
    if let Some(alternatives) = schema["anyOf"].as_array().or(schema["oneOf"].as_array()) {
        return alternatives.iter().any(|schema| has_only_known_fields(value, schema));
    }
    match value {
        Value::Array(items) => items.iter().all(|item| has_only_known_fields(item, &schema["items"])),
        Value::Object(fields) => fields.iter().all(|(name, value)| {
            let field = schema["properties"].get(name).unwrap_or(&schema["additionalProperties"]);
            field.is_object() && has_only_known_fields(value, field)
        }),
        _ => true,
    }
}

fn find(path: &str) -> ControlResult<&'static Row> {
    let unknown = || UserError::usage("this node does not know the call").hint("GET /v1/openapi.json");
    Call::rows().into_iter().find(|row| row.path() == path).ok_or_else(unknown)
}

/// Returns the response's body.
async fn execute(
    backend: Arc<dyn Backend>,
    caller: Caller,
    row: &'static Row,
    body: Body,
    slot: Slot,
) -> ControlResult<Vec<u8>> {
    let limit = match row.privilege {
        Privilege::Viewer => QUERY_LEN_MAX,
        _ if row.path().starts_with("user/") => USERS_LEN_MAX,
        _ => REQUEST_LEN_MAX,
    };
    let body = timeout(BODY_TIMEOUT, axum::body::to_bytes(body, limit)).await.ok().and_then(Result::ok);
    let body =
        body.ok_or_else(|| UserError::usage(format!("the request is incomplete, or exceeds {limit} bytes")))?;
    let call = run_blocking(move || decode(&row.path(), &body)).await.map_err(internal)??;
    limits::check_room(&call, &slot)?;
    // The request keeps the slot until its caller leaves. A change then continues without one.
    drop(slot);
    let response: crate::Response = match (call, &caller) {
        (Call::Whoami, Caller::Token { token, .. }) => Box::new(token.clone()),
        (Call::Sas { peer }, _) => Box::new(all_sas(&*backend, peer).await?),
        (call, _) => backend.execute_as(&caller, call).await?,
    };
    let serialize = move || {
        let mut text = Vec::new();
        response.write_json(&mut text).map_err(internal)?;
        Ok(if text.starts_with(b"{\"") { [DOCUMENT_START, &text[1..]].concat() } else { text })
    };
    run_blocking(serialize).await.map_err(internal)?
}

async fn all_sas(backend: &dyn Backend, peer: Option<String>) -> ControlResult<api::Sas> {
    let (mut sas, mut next) = (Vec::new(), Some(0));
    while let Some(first_segment) = next {
        let page = backend.call(call::SasPage { peer: peer.clone(), first_segment }).await?;
        sas.extend(page.sas);
        next = page.next;
        if sas.len() > SAS_MAX {
            return Err(
                UserError::failed(format!("more than {SAS_MAX} IKE SAs match")).hint("POST /v1/sas_page")
            );
        }
    }
    Ok(api::Sas { sas })
}

fn internal(error: impl std::fmt::Display) -> UserError {
    UserError::failed("cannot complete the request").why(error)
}

fn status_of(exit: Exit) -> StatusCode {
    match exit {
        Exit::Usage => StatusCode::BAD_REQUEST,
        Exit::NotFound => StatusCode::NOT_FOUND,
        Exit::Dangerous => StatusCode::CONFLICT,
        Exit::NoQuorum => StatusCode::SERVICE_UNAVAILABLE,
        Exit::TimedOut => StatusCode::GATEWAY_TIMEOUT,
        _ => StatusCode::UNPROCESSABLE_ENTITY,
    }
}

pub(super) fn failure(status: StatusCode, error: &UserError) -> Response {
    json(status, serde_json::to_vec(error).expect("an error has only strings"))
}

/// Builds a response with a JSON document that no cache may keep.
pub(crate) fn json(status: StatusCode, body: Vec<u8>) -> Response {
    let headers = [
        (header::CONTENT_TYPE, "application/json"),
        (header::CACHE_CONTROL, "no-store"),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
    ];
    (status, headers, body).into_response()
}
