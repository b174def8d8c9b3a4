//! `pontoon api`: manages the tokens of the HTTPS API, and prints its CA and its OpenAPI document.

use std::time::Duration;

use clap::Subcommand;
use node_api::admin::{ApiRole, ApiTokenRevoked, ApiTokens};
use node_api::error::{Exit, UserError};
use node_api::output::{Format, cell, shell_quoted};
use node_api::{rows, table};
use node_control::call;

use super::{Context, duration, time};

#[derive(Debug, Subcommand)]
pub enum ApiCommand {
    /// Manage the tokens of the HTTPS API
    #[command(subcommand)]
    Token(TokenCommand),
    /// Print the CA of this node's HTTPS listener, in PEM
    Ca,
    /// Print the OpenAPI document; needs no daemon
    Schema,
}

#[derive(Debug, Subcommand)]
pub enum TokenCommand {
    /// Create a token and print it; it cannot be shown again
    Create {
        /// Name of the token in the audit trail
        name: String,
        /// A viewer reads; an operator also manages users, tunnels and drains; an admin also configuration, members and keys
        #[arg(long, value_enum)]
        role: ApiRole,
        /// Time until the token expires
        #[arg(long, value_name = "TIME", default_value = "90d", value_parser = duration)]
        ttl: Duration,
    },
    /// List the tokens, without their secrets
    List,
    /// Revoke a token on all nodes
    Revoke {
        /// Name of the token
        name: String,
    },
}

pub fn execute(command: ApiCommand, context: &Context) -> Result<Exit, UserError> {
    match command {
        ApiCommand::Token(TokenCommand::Create { name, role, ttl }) => {
            let created = context.slow_call(
                call::CreateApiToken { name, role, ttl_ms: node_api::millis(ttl) },
                crate::SECRET_TIMEOUT,
            )?;
            // On stderr, so that stdout can be redirected to the token's file.
            if context.out.format == Format::Table && !context.out.quiet {
                let (until, name) = (time::local(&created.expires_at), shell_quoted(&created.name));
                context.out.warn(&format!(
                    "The token is valid until {until}, and cannot be shown again.\nundo:  pontoon api token revoke {name}"
                ));
            }
            if !created.unanswered.is_empty() {
                context.out.warn(crate::user::text::unanswered(&created.unanswered).trim_end());
            }
            context.finish(&created, |it| it.token.clone(), |it| rows!(it => name, role, expires_at, token))
        }
        ApiCommand::Token(TokenCommand::List) => context.finish(
            &context.call(call::ListApiTokens)?,
            list_text,
            |all| rows!(for it in &all.tokens => name, role, created_at, expires_at, expired),
        ),
        ApiCommand::Token(TokenCommand::Revoke { name }) => {
            let revoked = context.call(call::RevokeApiToken { name })?;
            context.finish_change((&revoked, &revoked.unanswered), revoked_text, |it| rows!(it => name))
        }
        ApiCommand::Ca => {
            context.finish(&context.call(call::ApiCa)?, |it| it.pem.clone(), |it| rows!(it => pem))
        }
        ApiCommand::Schema => {
            context.out.print(&format!("{:#}", node_control::https::openapi())).map(|()| Exit::Done)
        }
    }
}

fn list_text(ApiTokens { tokens }: &ApiTokens) -> String {
    if tokens.is_empty() {
        return "there is no API token\n".to_owned();
    }
    let rows = table!(for it in tokens =>
        "name" = it.name, "role" = cell(&it.role), "state" = if it.expired { "expired" } else { "valid" },
        "created" = time::local(&it.created_at), "expires" = time::local(&it.expires_at)
    );
    rows.table()
}

fn revoked_text(ApiTokenRevoked { name, unanswered }: &ApiTokenRevoked) -> String {
    unanswered.iter().fold(format!("revoked the token {name}\n"), |text, it| {
        format!("{text}{} did not respond; if it is running, it treats the token as a viewer's until it catches up\n", it.node)
    })
}
