//! `pontoon pki` in the daemon: issues from the authority that has a `key`, and keeps the replicated records.

use crypto::certificate::IssuerId;
use node_api::error::UserError;
use node_api::{CertificateRequest, ClusterCertificates};
use node_control::config::{ConfigStore as _, blocking};
use node_control::wire::{ConfirmReply, HexSecret, IssueReply, ListReply, RecordReply};
use node_control::{ControlResult, Handle, call};
use node_pki::{Authority, Issued, record};
use raft::ProposeError;
use raft::blocking::run_blocking;
use raft::state::limits::{CERTIFICATES_MAX, CERTIFICATES_PER_COMMAND_MAX};
use raft::state::{Command, IssuedCertificate, RecordCertificates, Refusal};

use crate::cluster::propose::proposal_error;
use crate::daemon::Daemon;
use crate::revocation::unrecorded::{half_revoked, is_uncompared};

impl Handle<call::ListCertificates> for Daemon {
    async fn handle(&self, call: call::ListCertificates) -> ControlResult<ListReply> {
        let call::ListCertificates { name, confirmed } = call;
        let Some(cluster) = self.cluster() else { return Ok(ListReply::default()) };
        if confirmed {
            self.catch_up_with_configuration().await?;
        }
        let (state, gateway) = (cluster.state(), self.gateway.selected());
        let is_wanted =
            |it: &&IssuedCertificate| name.as_ref().is_none_or(|name| it.name.eq_ignore_ascii_case(name));
        let mut records: Vec<&IssuedCertificate> = state.certificates().iter().filter(is_wanted).collect();
        records.sort_by_key(|record| record.issued_at);
        let ca = gateway.issuing_ca.as_deref();
        let (all, policy) = (state.clone(), gateway.clone());
        let mut unrecorded = self.unrecorded.lock().clone();
        let find = move || {
            let recorded = all.certificates().iter().map(|it| IssuerId(it.issuer));
            unrecorded.update(
                &all,
                &policy,
                recorded.chain(policy.issuing_ca.iter().map(|ca| ca.id)).collect(),
            );
            unrecorded.add_tunnels(&all);
            let serials = half_revoked(&all, &policy.revocations).into_values().flatten();
            (unrecorded, serials.map(hex::encode).collect(), is_uncompared(&all, &policy))
        };
        let (unrecorded, revoked_by_crl, is_uncompared) = blocking(find).await?;
        let can_mark = state.check_supported(&Command::MarkCompared([0; 32])).is_ok();
        let listed = ClusterCertificates {
            authority: ca.map(|ca| ca.authority.clone()),
            issuer: ca.map(|ca| ca.id).map(|IssuerId(id)| hex::encode(id)),
            certificates: records.into_iter().map(record::to_json).collect(),
            presented: unrecorded.presented(),
            revoked_by_crl,
            is_uncompared,
            compared: can_mark.then(|| state.compared_cas().iter().map(hex::encode).collect()),
        };
        Ok(ListReply { listed })
    }
}

impl Handle<call::IssueCertificate> for Daemon {
    async fn handle(&self, call: call::IssueCertificate) -> ControlResult<IssueReply> {
        let call::IssueCertificate { request } = call;
        let Issued { record, contents } = self.issue_certificate(request, |_| Ok(())).await?;
        Ok(IssueReply::Issued { record: record::to_json(&record), pem: HexSecret(contents.to_pem()) })
    }
}

impl Handle<call::RecordCertificates> for Daemon {
    async fn handle(&self, call: call::RecordCertificates) -> ControlResult<RecordReply> {
        let call::RecordCertificates { certificates } = call;
        let records = certificates.iter().map(record::from_json).collect::<Result<Vec<_>, _>>();
        let records = records.map_err(UserError::usage)?;
        self.record_certificates(&records).await?;
        Ok(RecordReply::Recorded)
    }
}

impl Handle<call::MarkCompared> for Daemon {
    async fn handle(&self, call::MarkCompared { issuer }: call::MarkCompared) -> ControlResult<RecordReply> {
        let id = hex::decode(issuer).ok().and_then(|bytes| bytes.try_into().ok());
        let id = id.ok_or_else(|| UserError::usage("`issuer` must have 64 hexadecimal digits"))?;
        self.member()?.propose(Command::MarkCompared(id)).await.map_err(proposal_error)?;
        Ok(RecordReply::Recorded)
    }
}

impl Handle<call::ConfirmRecords> for Daemon {
    async fn handle(&self, _: call::ConfirmRecords) -> ControlResult<ConfirmReply> {
        let index = self.member()?.state().applied();
        Ok(ConfirmReply { unanswered: self.confirm_applied(index).await })
    }
}

impl Daemon {
    /// Issues a certificate from the authority that has a `key`. Returns it only once its record is committed, so that every
    /// certificate can be revoked. Fails with `NotFound` if there is none, and records nothing if `check` fails.
    pub async fn issue_certificate(
        &self,
        request: CertificateRequest,
        check: impl FnOnce(&Issued) -> ControlResult<()>,
    ) -> ControlResult<Issued> {
        self.catch_up_with_configuration().await?;
        let ca = self.gateway.selected().issuing_ca.clone().ok_or_else(|| {
            UserError::not_found("the cluster has no CA to issue certificates from").hint(
                "pontoon pki init, then add its file and key to [authorities] and apply the configuration",
            )
        })?;
        let state = self.member()?.state();
        let now_s = record::issue_time(
            state.certificates().iter(),
            &request.name,
            self.clock.certificate_time().0 / 1_000,
        );
        let issue = move || {
            let authority = Authority::load(ca.certificates.as_bytes(), ca.key.as_bytes());
            authority.map_err(UserError::failed)?.issue(&request, now_s)
        };
        let issued = run_blocking(issue).await;
        let issued =
            issued.map_err(|error| UserError::failed("cannot issue the certificate").why(error))??;
        check(&issued)?;
        self.record_certificates(std::slice::from_ref(&issued.record)).await?;
        Ok(issued)
    }

    pub(super) async fn record_certificates(&self, records: &[IssuedCertificate]) -> ControlResult<()> {
        let cluster = self.member()?;
        for part in records.chunks(CERTIFICATES_PER_COMMAND_MAX) {
            let at = self.clock.certificate_time().0 / 1_000;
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
