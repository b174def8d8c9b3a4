//! Records in each revision where the gateway's certificates came from, which outlasts the history.
//!
//! A chain is *installed* if `config certificate` or `config edit` has set it. The administrator's file then lacks it.

use std::collections::BTreeSet;

use crypto::Secret;
use crypto::certificate::Certificate;
use crypto::hash::sha256;
use ipsec::policy::Dialect;

use crate::GatewaySource;
use crate::model::Table;
use crate::renewal::credential_files;
use crate::source::{INSTALLED_MARKER, REPLACED_MARKER};

/// The most fingerprints in one marker. The oldest give way.
const FINGERPRINTS_MAX: usize = 1_024;

pub(crate) type Fingerprint = [u8; 8];

impl GatewaySource {
    /// Continues the record of `previous`. A change that `installs` has bypassed the file.
    pub fn note_provenance(&mut self, previous: &GatewaySource, installs: bool) {
        let [own, before] = [&*self, previous].map(GatewaySource::chains);
        let mut seen = BTreeSet::from_iter(own.iter().flat_map(|it| fingerprints(it)));
        let of_previous = before.iter().flat_map(|it| fingerprints(it)).collect();
        let mut replaced =
            [previous.marked(REPLACED_MARKER), of_previous, self.marked(REPLACED_MARKER)].concat();
        replaced.retain(|it| seen.insert(*it));
        // A rollback has the mark of its own revision.
        let was_marked = self.marked(INSTALLED_MARKER);
        let is_installed = |chain: &&Vec<Certificate>| {
            if before.contains(chain) {
                previous.is_installed(chain)
            } else {
                installs || was_marked.contains(&fingerprint(chain))
            }
        };
        let installed = BTreeSet::from_iter(own.iter().filter(is_installed).map(|it| fingerprint(it)));
        self.mark(REPLACED_MARKER, &replaced);
        self.mark(INSTALLED_MARKER, &Vec::from_iter(installed));
    }

    /// Returns whether a command has installed this chain of the revision. An earlier release has not noted that, so it may have.
    pub(crate) fn is_installed(&self, chain: &[Certificate]) -> bool {
        self.dialect() < Dialect::V6 || self.marked(INSTALLED_MARKER).contains(&fingerprint(chain))
    }

    /// Returns whether an earlier revision had the leaf of `chain`, and whether it had the whole chain.
    pub(crate) fn has_replaced(&self, chain: &[Certificate]) -> [bool; 2] {
        let replaced = self.marked(REPLACED_MARKER);
        fingerprints(chain).map(|it| replaced.contains(&it))
    }

    pub(crate) fn note_replaced(&mut self, chain: &[Certificate]) {
        let all = [&self.marked(REPLACED_MARKER)[..], &fingerprints(chain)].concat();
        self.mark(REPLACED_MARKER, &all);
    }

    fn marked(&self, marker: &str) -> Vec<Fingerprint> {
        self.files.get(marker).map_or(Vec::new(), |it| it.as_bytes().as_chunks().0.to_vec())
    }

    fn mark(&mut self, marker: &str, all: &[Fingerprint]) {
        self.files.remove(marker);
        if !all.is_empty() && self.dialect() >= Dialect::V6 {
            let newest = &all[all.len().saturating_sub(FINGERPRINTS_MAX)..];
            self.files.insert(marker.to_owned(), Secret::from(newest.concat()));
        }
    }

    /// Returns the certificates of each `local.cert`. None is empty.
    fn chains(&self) -> Vec<Vec<Certificate>> {
        let (model, _) = Table::parse(&self.toml);
        let files = credential_files(&model).into_keys().filter_map(|[chain, _]| self.files.get(chain));
        files.filter_map(chain_of).collect()
    }
}

/// Returns the certificates of a PEM file, if it has any.
pub(crate) fn chain_of(file: &Secret) -> Option<Vec<Certificate>> {
    Certificate::from_pem(file.as_bytes()).ok().filter(|it| !it.is_empty())
}

/// Returns those of the leaf and of the whole chain, which differ even if it has no other certificate.
fn fingerprints(chain: &[Certificate]) -> [Fingerprint; 2] {
    [sha256(&[b"leaf", chain[0].as_der()]).as_chunks().0[0], fingerprint(chain)]
}

fn fingerprint(chain: &[Certificate]) -> Fingerprint {
    sha256(&Vec::from_iter(chain.iter().map(Certificate::as_der))).as_chunks().0[0]
}
