//! Runs NIST's Public Key Interoperability Test Suite under `revocation = "strict"`.

use std::fs;
use std::path::Path;

use super::*;

const FOLDER: &str = "shared/vectors/pkits";
/// Its table lists the valid paths that are refused.
const LIMITS: &str = include_str!("../../../docs/reference/limits.md");
/// The paths whose CAs are only sent. If configured, the CA with the bad signature is a trust anchor of its own, and the
/// one with a unique identifier is an error in the configuration.
const ONLY_SENT: [&str; 2] = ["4.1.2", "4.3.6"];

#[test]
fn pkits_admits_no_invalid_path_and_all_supported_valid_ones() {
    let mut places = Path::new(env!("CARGO_MANIFEST_DIR")).ancestors().map(|it| it.join(FOLDER));
    let Some(dir) = places.find(|it| it.is_dir()) else {
        return println!("skipped: {FOLDER} not found next to the project");
    };
    let read = |folder: &str, name: &str| fs::read(dir.join(folder).join(name)).unwrap();
    let certificate = |name: &str| Certificate::from_der(&read("certs", name)).unwrap();
    let table =
        LIMITS.lines().skip_while(|it| !it.starts_with("| PKITS")).take_while(|it| it.starts_with('|'));
    let refused: Vec<&str> =
        table.skip(2).flat_map(|row| row.split('|').nth(1).unwrap().trim().split(", ")).collect();
    let (mut paths, mut admitted, mut wrong) = (0, 0, Vec::new());
    for line in fs::read_to_string(dir.join("paths.tsv")).unwrap().lines().skip(1) {
        let [section, name, result, certificates, crls] = Vec::from_iter(line.split('\t'))[..] else {
            panic!("{line}")
        };
        let chain: Vec<Certificate> = certificates.split(' ').map(certificate).collect();
        let cas = [&[certificate("TrustAnchorRootCertificate.crt")], &chain[1..]].concat();
        let is_expected = result == "valid" && !refused.contains(&section);
        let configured = (!ONLY_SENT.contains(&section)).then_some(("configured", &cas[..], &chain[..1]));
        for (how, trusted, sent) in [("sent", &cas[..1], &chain[..])].into_iter().chain(configured) {
            let verifier = Verifier::strict(trusted);
            crls.split(' ').for_each(|crl| _ = verifier.put(&read("crls", crl), &cas));
            // As the key `crl` of an authority does.
            trusted.iter().for_each(|ca| verifier.revocations.expect(crypto::certificate::IssuerId::of(ca)));
            let outcome = verifier.verify(sent);
            if outcome.is_ok() != is_expected {
                wrong.push(format!("{section} {name}, CAs {how}: {outcome:?}"));
            }
        }
        paths += 1;
        admitted += usize::from(is_expected);
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
    assert_eq!((paths, admitted), (224, 90));
}
