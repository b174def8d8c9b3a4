//! Compares path validation with `openssl verify` on seeded hierarchies.
//!
//! A difference is explained only if the two agree on the same hierarchy without the features in `Difference`.

use std::collections::BTreeMap;
use std::path::Path;
use std::process::Command;

use crypto::rng::{Rng, SeededRng};

use super::builder::*;
use super::*;

const SEEDS: u64 = 3_000;

/// The features on which the results differ on purpose.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Difference {
    /// pontoon admits: a trust anchor is a name and a key (RFC 5280, 6.1.1 d).
    ExpiredRoot,
    /// pontoon admits: it allows for a CA whose clock is five minutes ahead.
    CrlSlightlyAhead,
    /// pontoon admits: without key IDs, OpenSSL takes a version 1 root for a later key of its name, and tries no other.
    RootWithoutKeyId,
    /// pontoon refuses: an entry on any CRL revokes, whereas OpenSSL reads only the CRL that fits best.
    ListedOnSecondCrl,
    /// pontoon refuses: OpenSSL derives a mapped policy from `anyPolicy` even where that is inhibited (6.1.3 d 2).
    MappingFromAnyPolicy,
}

struct Hierarchy {
    root: Certificate,
    /// The peer's certificate first.
    chain: Vec<Certificate>,
    crls: Vec<Vec<u8>>,
}

#[test]
#[ignore = "slow"]
fn generated_hierarchies_agree_with_openssl() {
    if Command::new("openssl").arg("version").output().is_err() {
        return println!("skipped: openssl is not installed");
    }
    let (dir, mut counts, mut unexplained) = (tempfile::tempdir().unwrap(), BTreeMap::new(), Vec::new());
    for seed in 0..SEEDS {
        let results = |without: &[Difference]| {
            let hierarchy = Generator { rng: SeededRng::new(seed), without }.hierarchy();
            (hierarchy.verify(), hierarchy.verify_with_openssl(dir.path()))
        };
        let found = results(&[]);
        let causes: &[&[Difference]] = match found.0 {
            Ok(()) => &[
                &[Difference::ExpiredRoot],
                &[Difference::CrlSlightlyAhead],
                &[Difference::RootWithoutKeyId],
                &[Difference::ExpiredRoot, Difference::CrlSlightlyAhead],
            ],
            Err(_) => &[
                &[Difference::ListedOnSecondCrl],
                &[Difference::ListedOnSecondCrl, Difference::MappingFromAnyPolicy],
            ],
        };
        if found.0.is_ok() == found.1.is_ok() {
            *counts.entry(format!("{:?}", found.0)).or_insert(0) += 1;
        } else if let Some(cause) = causes
            .iter()
            .find(|it| matches!(results(it), (Ok(()), Ok(())) | (Err(ChainError::Policy), Err(_))))
        {
            *counts.entry(format!("{cause:?}")).or_insert(0) += 1;
        } else {
            unexplained.push(format!("seed {seed}: {found:?}"));
        }
    }
    println!("{counts:#?}");
    assert!(unexplained.is_empty(), "{unexplained:#?}");
    assert!((SEEDS / 4..SEEDS * 3 / 4).contains(&counts["Ok(())"]), "both results must be common");
}

impl Hierarchy {
    fn verify(&self) -> Outcome {
        let cas = [std::slice::from_ref(&self.root), &self.chain[1..]].concat();
        let verifier = Verifier::strict(&cas[..1]);
        self.crls.iter().for_each(|crl| _ = verifier.put(crl, &cas));
        verifier.verify(&self.chain)
    }

    fn verify_with_openssl(&self, dir: &Path) -> Result<(), String> {
        for (name, text) in [
            ("root", pem("CERTIFICATE", [self.root.as_der()].into_iter())),
            ("chain", pem("CERTIFICATE", self.chain.iter().map(Certificate::as_der))),
            ("crls", pem("X509 CRL", self.crls.iter().map(Vec::as_slice))),
        ] {
            std::fs::write(dir.join(name), text).unwrap();
        }
        let arguments = format!(
            "verify -attime {NOW} -crl_check_all -extended_crl -policy_check -policy 2.5.29.32.0 \
             -no-CApath -no-CAstore -CAfile root -untrusted chain -CRLfile crls chain"
        );
        let output = Command::new("openssl").args(arguments.split(' ')).current_dir(dir).output().unwrap();
        output.status.success().then_some(()).ok_or_else(|| String::from_utf8_lossy(&output.stderr).into())
    }
}

struct Generator<'a> {
    rng: SeededRng,
    /// Leaving a feature out changes no other choice.
    without: &'a [Difference],
}

impl Generator<'_> {
    fn hierarchy(mut self) -> Hierarchy {
        let root = match (self.below(30), self.below(3)) {
            (0, _) if self.has(Difference::ExpiredRoot) => ca("root", 1).until(YESTERDAY),
            (1, _) if self.has(Difference::RootWithoutKeyId) => {
                Subject { extensions: [].into(), ..ca("root", 1) }
            }
            (2, _) => ca("root", 1).with(KEY_USAGE, ONLY_CRL_SIGN),
            (3..6, most) => ca("root", 1).path_len(most),
            _ => ca("root", 1),
        };
        let mut all = Hierarchy { root: root.root(), chain: Vec::new(), crls: Vec::new() };
        let (mut line, last) = (vec![root], 2 + self.below(5));
        for key in 2..=last {
            let issuer = line[line.len() - 1].clone();
            let subject = if key == last { self.peer(key) } else { self.ca(key, &issuer) };
            let subject = self.vary(subject);
            let signing = match self.below(80) {
                0 => Subject { key: 99, ..issuer.clone() },
                1..8 => Subject { name: issuer.name.to_uppercase().replace(' ', "  "), ..issuer.clone() },
                _ => issuer.clone(),
            };
            all.chain.insert(0, subject.by(&signing));
            // OpenSSL also wants a status for the root, and chooses among the CRLs of one name by key ID.
            let is_plain =
                key == 2 || subject.name == issuer.name || line[line.len() - 2].name == issuer.name;
            let mut signer = issuer;
            if key == last && !is_plain && self.below(4) == 0 {
                signer = ca(&signer.name, 50);
                let parent = if self.below(4) == 0 { &signer } else { &line[0] };
                all.chain.push(signer.by(parent));
            }
            all.crls.extend(self.crls(&subject, is_plain).iter().map(|crl| crl.by(&signer)));
            line.push(subject);
        }
        all
    }

    fn ca(&mut self, key: u8, issuer: &Subject) -> Subject {
        let mut subject =
            if self.below(8) == 0 { ca(&issuer.name, key) } else { ca(&format!("ca {key}"), key) };
        for _ in 0..3 {
            let (count, other) = (self.below(3), self.below(3));
            subject = match self.below(100) {
                0 => subject.with(BASIC, sequence([])),
                1 => subject.with(KEY_USAGE, ONLY_CRL_SIGN),
                2..10 => subject.path_len(count),
                10..25 => subject.critical(POLICY_CONSTRAINTS, sequence([der(0x80, &[count])])),
                25..33 => {
                    subject.with(POLICY_CONSTRAINTS, sequence([der(0x80, &[count]), der(0x81, &[other])]))
                }
                33..43 => subject.critical(INHIBIT_ANY, [2, 1, count]),
                43..55 => subject.mapping(&[[1 + count, 1 + other]]),
                // Name constraints that permit or exclude a domain.
                55..60 => subject
                    .critical(30, sequence([der(0xa0 + count % 2, &sequence([der(0x82, b"a.example")]))])),
                _ => subject,
            };
        }
        subject
    }

    fn peer(&mut self, key: u8) -> Subject {
        let host = ["x.a.example", "A.example", "xa.example"][usize::from(self.below(3))];
        peer(key).with(17, sequence([der(0x82, host.as_bytes())]))
    }

    fn vary(&mut self, mut subject: Subject) -> Subject {
        let policies = self.below(10);
        if (1..=4).contains(&policies) && !self.has(Difference::MappingFromAnyPolicy) {
            subject.extensions.remove(&MAPPINGS);
        }
        let subject = match policies {
            0 => subject,
            1..4 => subject.policies(&[ANY]),
            4 => subject.policies(&[2, ANY]),
            5 => subject.policies(&[1]),
            _ => subject.policies(&[1, 2 + self.below(2)]),
        };
        match self.below(150) {
            0 => subject.until(YESTERDAY),
            1 => subject.not_yet_valid(),
            2 => subject.with(KEY_USAGE, NULL),
            3 => subject.critical(99, NULL),
            4..20 => Subject { serial: vec![0, 0x80 + subject.key], ..subject },
            20..80 => subject.naming(self.point()),
            _ => subject,
        }
    }

    fn crls(&mut self, subject: &Subject, is_plain: bool) -> Vec<Crl> {
        let (good, listing) =
            (crl(&[0x80 + subject.key]), Crl { serials: vec![subject.serial.clone()], ..crl(&[]) });
        match self.below(50) {
            0 => vec![listing],
            _ if is_plain => vec![good],
            1 => Vec::new(),
            2 => vec![Crl { valid: [PAST, YESTERDAY], ..good }],
            3 => vec![good.dated(NEXT_YEAR)],
            4 => vec![good.dated(NEXT_YEAR), listing],
            5 if self.has(Difference::CrlSlightlyAhead) => vec![good.dated("2606010002")],
            6 if self.has(Difference::ListedOnSecondCrl) => {
                vec![good, listing.scoped(directory_point("other"))]
            }
            7..10 => vec![good.scoped(der(0x81 + self.below(2), &[0xff]))],
            10..15 => vec![good.clone().scoped(self.point()), good.scoped(self.point())],
            _ => vec![good],
        }
    }

    fn point(&mut self) -> Vec<u8> {
        directory_point(["one", "ONE", "two"][usize::from(self.below(3))])
    }

    fn below(&mut self, end: u8) -> u8 {
        (self.rng.u32() % u32::from(end)) as u8
    }

    fn has(&self, feature: Difference) -> bool {
        !self.without.contains(&feature)
    }
}
