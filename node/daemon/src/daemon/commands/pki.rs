//! `pontoon pki` in the daemon: issues from the authority that has a `key`, and keeps the replicated records.

use crypto::certificate::IssuerId;
use node_api::error::UserError;
use node_api::{CertificateRequest, ClusterCertificates};
use node_control::wire::{HexSecret, PkiCall, PkiReply};
use node_control::{Backend as _, ControlResult};
use node_pki::{Authority, Issued, record};
use raft::ProposeError;
use raft::blocking::run_blocking;
use raft::state::limits::{CERTIFICATES_MAX, CERTIFICATES_PER_COMMAND_MAX};
use raft::state::{Command, IssuedCertificate, RecordCertificates, Refusal};

use crate::cluster::propose::proposal_error;
use crate::daemon::Daemon;

impl Daemon {
    pub async fn pki_call(&self, call: PkiCall) -> ControlResult<PkiReply> {
        match call {
            PkiCall::List { name, confirmed } => {
                Ok(PkiReply::Listed(self.certificates(name, confirmed).await?))
            }
            PkiCall::Issue { request } => {
                let Issued { record, contents } = self.issue_certificate(request).await?;
                Ok(PkiReply::Issued { record: record::to_json(&record), pem: HexSecret(contents.to_pem()) })
            }
            PkiCall::Record { certificates } => {
                let records = certificates.iter().map(record::from_json).collect::<Result<Vec<_>, _>>();
                self.record_certificates(&records.map_err(UserError::usage)?).await?;
                Ok(PkiReply::Recorded)
            }
        }
    }

    /// Issues a certificate from the authority that has a `key`. Returns it only once its record is committed, so that every
    /// certificate can be revoked. Fails with `NotFound` if there is none.
    pub async fn issue_certificate(&self, request: CertificateRequest) -> ControlResult<Issued> {
        self.catch_up_with_configuration().await?;
        let ca = self.gateway.selected().issuing_ca.clone().ok_or_else(|| {
            UserError::not_found("the cluster has no CA to issue certificates from").hint(
                "pontoon pki init, then add its file and key to [authorities] and apply the configuration",
            )
        })?;
        let state = self.member()?.state();
        let now_s =
            record::issue_time(state.certificates().iter(), &request.name, self.clock.utc().0 / 1_000);
        let issue = move || {
            let authority = Authority::load(ca.certificates.as_bytes(), ca.key.as_bytes());
            authority.map_err(UserError::failed)?.issue(&request, now_s)
        };
        let issued = run_blocking(issue).await;
        let issued =
            issued.map_err(|error| UserError::failed("cannot issue the certificate").why(error))??;
        self.record_certificates(std::slice::from_ref(&issued.record)).await?;
        Ok(issued)
    }

    /// Lists the certificates, or those of one name. A node without a cluster has none.
    async fn certificates(
        &self,
        name: Option<String>,
        confirmed: bool,
    ) -> ControlResult<ClusterCertificates> {
        let Some(cluster) = self.cluster() else { return Ok(ClusterCertificates::default()) };
        if confirmed {
            self.catch_up_with_configuration().await?;
        }
        let (state, gateway) = (cluster.state(), self.gateway.selected());
        let is_wanted =
            |it: &&IssuedCertificate| name.as_ref().is_none_or(|name| it.name.eq_ignore_ascii_case(name));
        let mut records: Vec<&IssuedCertificate> = state.certificates().iter().filter(is_wanted).collect();
        records.sort_by_key(|record| record.issued_at);
        let ca = gateway.issuing_ca.as_deref();
        Ok(ClusterCertificates {
            authority: ca.map(|ca| ca.authority.clone()),
            issuer: ca.map(|ca| ca.id).map(|IssuerId(id)| hex::encode(id)),
            certificates: records.into_iter().map(record::to_json).collect(),
        })
    }

    async fn record_certificates(&self, records: &[IssuedCertificate]) -> ControlResult<()> {
        let cluster = self.member()?;
        for part in records.chunks(CERTIFICATES_PER_COMMAND_MAX) {
            let at = self.clock.utc().0 / 1_000;
            let command = Command::RecordCertificates(RecordCertificates { certificates: part.to_vec(), at });
            cluster.propose(command).await.map_err(|error| match error {
                ProposeError::Refused(Refusal::VersionTooLow { .. }) => proposal_error(error).hint("pontoon upgrade"),
                ProposeError::Refused(Refusal::TooLarge) => UserError::failed(format!(
                    "the cluster has reached its limit of {CERTIFICATES_MAX} certificates that have not expired"
                )),
                other => proposal_error(other),
            })?;
            for record in part {
                let (name, serial) = (record.name.as_str(), hex::encode(&record.serial));
                tracing::info!(name, serial, revoked = record.revoked_at.is_some(), "certificate recorded");
            }
        }
        Ok(())
    }

    async fn catch_up_with_configuration(&self) -> ControlResult<()> {
        self.catch_up().await?;
        let state = self.member()?.state();
        self.gateway.clone().follow_off_runtime(state).await;
        Ok(())
    }
}
