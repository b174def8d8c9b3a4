//! `pontoon profile` in the daemon: derives the profile, and issues the certificate that it needs.

use std::sync::Arc;

use crypto::certificate::Certificate;
use ipsec::policy::{Gateway, UserName};
use node_api::CertificateKind;
use node_api::error::UserError;
use node_control::config::{blocking, is_confirmed};
use node_control::wire::{HexSecret, ProfileReply};
use node_control::{ControlResult, Handle, call};
use node_profile::{Profile, Request, Sources, Written};
use raft::state::State;

use crate::daemon::Daemon;

/// The extended key usage of the certificates that the cluster issues to users.
const CLIENT_AUTH: &[usize] = &[1, 3, 6, 1, 5, 5, 7, 3, 2];

impl Handle<call::Profile> for Daemon {
    async fn handle(&self, call: call::Profile) -> ControlResult<ProfileReply> {
        let (cluster, request) = (self.member()?, request(call)?);
        let is_confirmed = is_confirmed(self).await;
        let state = cluster.state();
        self.gateway.clone().follow_off_runtime(state.clone()).await;
        let (gateway, user) = (self.gateway.selected(), request.user.clone());
        let managed = state.users().get(&UserName::of_login(user.as_bytes()));
        let is_inactive = managed.is_some_and(|it| !it.is_active(self.clock.utc()));
        let has_fixed_address = managed.is_some_and(|it| !it.addresses.is_empty());
        let mut selected = gateway.clone();
        if self.config.is_witness() {
            let addresses = self.gateway_addresses().await.outside;
            selected = Arc::new(Gateway { addresses, ..Arc::unwrap_or_clone(selected) });
        }
        let mut profile = blocking(move || derive(&request, &selected, &state)).await??;
        if profile.needs_certificate() {
            let connection = profile.connection();
            let check =
                |it: &node_pki::Issued| self.check_accepted(&gateway, connection, &it.contents.certificates);
            let issued =
                self.issue_certificate(node_pki::request(&user, CertificateKind::User), check).await?;
            profile.add_certificate(issued.contents)?;
        }
        let Written { mut settings, content, key, passphrase } = profile.write();
        if is_inactive {
            settings.warnings.push(format!("the user {user} is disabled or has expired"));
        }
        if settings.always_on && has_fixed_address {
            settings.warnings.push(format!(
                "{user} has a fixed address: install this on one device only, or two will keep taking it from each other"
            ));
        }
        if !is_confirmed {
            settings
                .warnings
                .push("no majority has confirmed the configuration: a newer one may exist".to_owned());
        }
        let (connection, has_secret) = (settings.connection.as_str(), settings.has_secret);
        tracing::info!(user, connection, has_secret, "client profile written");
        let (key, passphrase) = (key.map(HexSecret), passphrase.map(HexSecret));
        Ok(ProfileReply { settings, content: HexSecret(content), key, passphrase })
    }
}

impl Daemon {
    /// A connection may have rules that a certificate of the cluster's CA does not meet, such as a key type.
    fn check_accepted(
        &self,
        gateway: &Gateway,
        connection: &str,
        chain: &[Certificate],
    ) -> ControlResult<()> {
        let trusted = gateway.connection(connection).and_then(|it| it.remote_auth.trust_store());
        let verified = trusted
            .map(|trusted| trusted.verify(chain, &[CLIENT_AUTH], self.clock.certificate_time().0 / 1_000));
        verified.transpose().map(drop).map_err(|why| {
            UserError::usage(format!(
                "connection {connection} does not accept the certificates that the cluster issues"
            ))
            .why(why.text())
            .hint("--without-certificate   (the device has one already)")
        })
    }
}

fn request(call: call::Profile) -> ControlResult<Request> {
    let call::Profile {
        user,
        client,
        connection,
        server,
        ca,
        password,
        without_certificate,
        always_on,
        post_quantum,
    } = call;
    let ca = ca.map(|HexSecret(pem)| Certificate::from_pem(pem.as_bytes())).transpose();
    let ca = ca.map_err(|_| UserError::usage("--ca contains no readable certificate"))?.unwrap_or_default();
    Ok(Request {
        user,
        client,
        connection,
        server,
        ca,
        password: password.map(|it| it.0),
        without_certificate,
        always_on,
        post_quantum,
    })
}

fn derive(request: &Request, gateway: &Arc<Gateway>, state: &State) -> ControlResult<Profile> {
    let (Some(cluster), Some(configuration)) = (state.cluster(), state.revision(gateway.revision)) else {
        return Err(UserError::not_found("no gateway configuration is in force")
            .hint("pontoon config apply gateway.toml"));
    };
    let managed = state.users().get(&UserName::of_login(request.user.as_bytes()));
    let sources = Sources {
        gateway,
        files: &configuration.files,
        system_cas: &node_config::system_cas::read(),
        cluster_name: &cluster.name,
        cluster_id: &cluster.id.0,
        has_own_addresses: state.members().iter().any(|member| !member.public.is_empty()),
        managed_password: managed.map(|user| &user.password),
    };
    Profile::new(request, sources)
}
