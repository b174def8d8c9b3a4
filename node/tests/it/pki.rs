//! Tests `pontoon pki` on a directory, and checks its files with OpenSSL. No daemon is needed.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::process::{Command, Output};

use tempfile::TempDir;

struct Workplace(TempDir);

impl Workplace {
    fn run(&self, program: &str, words: &str) -> std::io::Result<Output> {
        let mut command = Command::new(program);
        command.args(words.split(' ')).current_dir(self.0.path());
        command.env("PONTOON_SOCKET", self.0.path().join("no.sock")).output()
    }

    /// Checks the exit code, and returns stdout and stderr.
    fn expect(&self, program: &str, words: &str, code: i32) -> String {
        let output = self.run(program, words).unwrap();
        let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        assert_eq!(output.status.code(), Some(code), "{words}: {text}");
        text
    }

    fn pki(&self, words: &str, code: i32) -> String {
        self.expect(env!("CARGO_BIN_EXE_pontoon"), &format!("pki {words}"), code)
    }

    fn openssl(&self, words: &str, wanted: &[&str]) {
        let text = self.expect("openssl", words, 0);
        assert!(wanted.iter().all(|part| text.contains(part)), "{words}: expected {wanted:?} in {text}");
    }

    fn read(&self, name: &str) -> Vec<u8> {
        fs::read(self.0.path().join(name)).unwrap()
    }
}

fn with_openssl(test: &str) -> Option<Workplace> {
    let place = Workplace(tempfile::tempdir().unwrap());
    if place.run("openssl", "version").is_err() {
        println!("skipped: {test}: openssl is not installed");
        return None;
    }
    Some(place)
}

#[test]
fn openssl_accepts_certificates_pkcs12_and_crl() {
    let Some(place) = with_openssl("openssl_accepts_certificates_pkcs12_and_crl") else { return };
    for words in
        ["init", "issue vpn.example.org --gateway --san 192.0.2.1 --days 824", "issue alice@example.org"]
    {
        place.pki(words, 0);
    }
    let verify = "verify -x509_strict -CAfile pki/ca.pem -CRLfile pki/ca.crl -crl_check -purpose";
    place.openssl(
        &format!("{verify} sslserver -verify_hostname vpn.example.org pki/vpn.example.org.pem"),
        &["OK"],
    );
    let as_client = format!("{verify} sslclient -verify_email alice@example.org pki/alice@example.org.pem");
    place.openssl(&as_client, &["OK"]);
    place.expect("openssl", &format!("{verify} sslserver pki/alice@example.org.pem"), 2);
    place.openssl(
        "x509 -noout -text -in pki/vpn.example.org.pem",
        &["sha256WithRSA", "(2048 bit)", "1.3.6.1.5.5.8.2.2", "IP Address:192.0.2.1, DNS:192.0.2.1"],
    );
    place.openssl(
        "pkcs12 -info -nodes -in pki/alice@example.org.p12 -passin file:pki/alice@example.org.pass",
        &[
            "MAC: sha1",
            "salt length: 8",
            "3-KeyTripleDES",
            "friendlyName: alice@example.org",
            "BEGIN PRIVATE KEY",
        ],
    );
    place.pki("revoke ALICE@example.org", 0);
    assert!(place.expect("openssl", &as_client, 2).contains("certificate revoked"));
}

#[test]
fn ca_from_openssl_issues_until_it_expires() {
    let Some(place) = with_openssl("ca_from_openssl_issues_until_it_expires") else { return };
    let create = "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-384 -nodes -days 2 -keyout ca.key -out ca.pem -subj";
    place.openssl(&format!("{create} /C=CH/O=Example/CN=Root/emailAddress=ca@example.org"), &[]);
    place.pki("--dir . issue bob", 0);
    place.openssl("verify -CAfile ca.pem bob.pem", &["OK"]);
    place.expect("openssl", "x509 -noout -checkend 259200 -in bob.pem", 1);
    place.openssl(&format!("{create} /DC=org/DC=example/CN=Root"), &[]);
    assert!(place.pki("--dir . issue carol", 2).contains("repeats an attribute type"));
}

#[test]
fn files_are_private_and_replaced_only_by_a_renewal() {
    let place = Workplace(tempfile::tempdir().unwrap());
    assert!(place.pki("issue alice", 3).contains("pontoon pki init"));
    place.pki("init", 0);
    place.pki("issue alice", 0);
    for name in ["ca.key", "alice.key", "alice.p12", "alice.pass"] {
        let mode = fs::metadata(place.0.path().join("pki").join(name)).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o600, "{name}");
    }
    let keys = || (place.read("pki/ca.key"), place.read("pki/alice.key"));
    let before = keys();
    for (words, code) in [
        ("init", 1),
        ("issue alice", 1),
        ("issue ca", 1),
        ("issue ../alice", 2),
        ("issue gw --gateway --days 825", 2),
        ("issue bob --passphrase-file absent", 2),
        ("renew bob", 5),
        ("revoke bob", 5),
        ("revoke alice --serial 01", 5),
    ] {
        place.pki(words, code);
    }
    assert_eq!(keys(), before);

    fs::write(place.0.path().join("chosen"), "another passphrase\n").unwrap();
    place.pki("renew alice --passphrase-file chosen", 0);
    assert_ne!(keys().1, before.1);
    assert!(!place.0.path().join("pki/alice.pass").exists(), "it would not open the new PKCS #12 file");
    let states = || -> Vec<String> {
        let listed: serde_json::Value = serde_json::from_str(&place.pki("list -o json", 0)).unwrap();
        let all = listed["certificates"].as_array().unwrap();
        all.iter().map(|it| it["state"].as_str().unwrap().to_owned()).collect()
    };
    place.pki("revoke alice --superseded", 0);
    assert_eq!(states(), ["revoked", "valid"]);
    place.pki("revoke alice", 0);
    assert_eq!(states(), ["revoked", "revoked"]);
    assert!(place.pki("renew alice", 1).contains("is revoked"));
}
