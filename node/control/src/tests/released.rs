//! Pins the calls of the released control protocol. Never change a line of `CALLS`; only add lines.

use super::*;
use crate::wire::success_line;

const CALLS: &str = r#"
"status" "console" "members" "segments" "join_progress" "cluster_version" "config_export" "config_history"
"upgrade" "restore"
{"sas":{"peer":"a"}} {"sas_page":{"peer":null,"first_segment":3}} {"attempts":{"peer":"a"}}
{"sessions":{"query":{"peer":"a","address":"10.0.0.1","during_ms":[1,2],"limit":3,"before":[4,5]}}}
{"events":{"follow":true}} {"cluster_events":{"cursor":"1-a-2"}} {"log":{"change":{"set":"debug"},"all":true}}
{"capture":{"capture":{"id":1,"peer":"a","keys":true},"stop":false,"received":{"n":2}}}
{"init":{"name":"c"}} {"create_token":{"ttl_ms":1,"uses":2,"role":"voter"}} {"join":{"address":"n:1","token":"t"}}
{"leave":{"deadline_ms":1,"accept_risk":["r"]}} {"wait":{"condition":"ready","timeout_ms":1}}
{"promote_member":{"node":"n"}} {"remove_member":{"node":"n","accept_risk":["r"]}}
{"drain":{"node":"n","deadline_ms":1}} {"undrain":{"node":null}} {"move_segment":{"segment":7,"node":"n"}}
{"config_show":{"revision":1}} {"config_diff":{"source":{"toml":"t","files":{}}}} {"config_rollback":{"revision":1}}
{"config_apply":{"source":{"toml":"t","files":{"f":"00ff"}},"comment":"c","if_revision":1}}
{"pki":{"list":{"name":"a","confirmed":true}}} {"pki":{"record":{"certificates":[]}}}
{"pki":{"issue":{"request":{"name":"a","kind":"user","alternative_names":["b"],"days":1}}}}
{"profile":{"user":"a","client":"apple","connection":"c","server":"s","ca":"00","password":"01","without_certificate":true}}
{"user":{"list":{"after":"a"}}} {"user":{"show":{"name":"a"}}}
{"user":{"change":{"action":"add","name":"a","password_hash":"00","addresses":["10.0.0.1"],"accept_risk":["r"]}}}
{"terminate":{"sa":"1f8801d3"}} {"terminate_all":{"peer":"a"}} {"terminate_all":{"connection":"c"}}
{"rekey":{"sa":"00112233aabbccdd"}} {"initiate":{"connection":"c"}}
{"backup":{"accept_risk":["r"]}} {"restore_part":{"content":"00ff"}} {"recover":{"accept_risk":["r"]}}
"#;

#[test]
fn released_calls_are_read_and_written_unchanged() {
    for text in CALLS.split_whitespace() {
        let call: Call = serde_json::from_str(text).expect(text);
        assert_eq!(serde_json::to_string(&call).unwrap(), text);
    }
}

/// Covers replies that `-o json` does not print.
#[test]
fn released_replies_are_read_and_written_unchanged() {
    fn check<R: Request>(document: &str) {
        let line = format!("{{\"v\":1,\"ok\":{document}}}\n");
        let response = R::erase(R::parse_reply(line.as_bytes()).expect(document));
        assert_eq!(String::from_utf8(success_line(&response).unwrap()).unwrap(), line);
    }
    check::<call::ClusterVersion>("2");
    check::<call::RestorePart>("null");
    check::<call::SasPage>(r#"{"sas":[],"next":3}"#);
    check::<call::ListUsers>(r#"{"users":[],"next":"a"}"#);
    check::<call::Backup>(r#"{"content":"00ff","confirmed":true}"#);
    check::<call::ConfigExport>(r#"{"revision":1,"confirmed":true,"source":{"toml":"t","files":{}}}"#);
    check::<call::ListCertificates>(r#"{"listed":{"authority":"a","issuer":null,"certificates":[]}}"#);
    check::<call::RecordCertificates>(r#""recorded""#);
    check::<call::IssueCertificate>(concat!(
        r#"{"issued":{"record":{"name":"a","kind":"user","serial":"01","issuer":"02","alternative_names":[],"#,
        r#""issued_at":"i","expires_at":"e","revoked_at":null},"pem":"00"}}"#
    ));
}
