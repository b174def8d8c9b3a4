//! Tests of the table of calls, and of what the HTTPS API derives from it. The scenario `api::roles` tests the listener.

use super::*;
use crate::https::{decode, openapi};
use crate::{Audit, Privilege, Row};

fn paths(wanted: impl Fn(&Row) -> bool) -> String {
    let mut paths: Vec<String> = Call::rows().into_iter().filter(|row| wanted(row)).map(Row::path).collect();
    paths.sort();
    paths.join(" ")
}

/// Extend these lists only with calls that return no key and no fingerprint, and cannot raise the caller's role.
#[test]
fn lower_roles_have_only_the_listed_calls() {
    assert_eq!(
        paths(|row| row.privilege == Privilege::Viewer),
        "access api_ca attempts cluster_events cluster_version config_history connections join_progress members pki/confirm pki/list routes \
         sas sas_page segments sessions similar_peers status user/list user/show wait whoami"
    );
    assert_eq!(
        paths(|row| row.privilege == Privilege::Operator),
        "drain initiate move_segment rekey terminate terminate_all trace undrain user/change user/disable user/enable \
         user/import"
    );
}

#[test]
fn all_calls_but_reads_are_audited() {
    assert_eq!(
        paths(|row| (row.privilege == Privilege::Viewer) != (row.audit == Audit::Never)),
        "audit config_diff config_show events list_api_tokens restore_part"
    );
}

#[test]
fn each_path_selects_its_own_call() {
    for path in Call::rows().into_iter().map(Row::path) {
        let body = if path == "terminate_all" { r#"{"peer":"a"}"# } else { "" };
        match decode(&path, body.as_bytes()) {
            Ok(call) => assert_eq!(call.row().path(), path),
            Err(error) => assert!(error.why.unwrap().starts_with("missing field"), "{path}"),
        }
    }
}

#[test]
fn nested_arguments_are_accepted() {
    for (path, body) in [
        ("redirect", r#"{"rule":{"to":"a","selection":{"peer":"b"}}}"#),
        ("capture", r#"{"capture":{"id":1,"peer":"a","keys":false},"stop":false,"received":{"edge-1":2}}"#),
        ("log", r#"{"change":{"set":"info"},"all":true}"#),
        ("config_diff", r#"{"source":{"toml":"","files":{"a":"00"}}}"#),
        ("sessions", r#"{"query":{"limit":1,"during_ms":[1,2]}}"#),
        ("user/change", r#"{"action":"update","name":"a","settings":{"groups":["b"]}}"#),
    ] {
        assert_eq!(decode(path, body.as_bytes()).expect(body).row().path(), path);
    }
}

#[test]
fn invalid_bodies_are_refused_without_being_quoted() {
    for (path, body) in [
        ("status", r#"null, "config_export": "hunter2""#),
        ("status", r#"{"hunter2":1}"#),
        ("drain", r#"{"deadline_ms":"hunter2"}"#),
        ("undrain", r#"{"hunter2":1}"#),
        ("redirect", r#"{"rule":{"to":"a","hunter2":{"peer":"b"}}}"#),
        ("capture", r#"{"capture":{"id":1,"peer":"a","keys":false,"hunter2":1},"stop":false,"received":{}}"#),
        ("user", r#"{"list":{}}"#),
    ] {
        let error = decode(path, body.as_bytes()).unwrap_err();
        assert!(error.exit == Exit::Usage && !error.to_string().contains("hunter2"), "{body}: {error}");
    }
}

#[test]
fn openapi_describes_every_remote_call_and_resolves() {
    let document = openapi();
    for row in Call::rows() {
        let role = document["paths"][format!("/v1/{}", row.path())]["post"]["x-role"].as_str();
        assert_eq!(role.unwrap_or("local"), row.privilege.name());
    }
    for rest in document.to_string().split("\"$ref\":\"#").skip(1) {
        let target = rest.split('"').next().unwrap();
        assert!(document.pointer(target).is_some(), "{target}");
    }
    let fields = &document["components"]["schemas"]["IkeSa"]["properties"];
    assert_eq!(fields["spi_i"]["type"], "string");
}
