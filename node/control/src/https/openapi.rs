//! Generates the OpenAPI 3.1 document from the table in `call` and the types that it names.

use node_api::error::UserError;
use schemars::Schema;
use schemars::generate::SchemaSettings;
use schemars::transform::RecursiveTransform;
use serde_json::{Map, Value, json};

use super::decode;
use crate::{Audit, Call, Privilege};

pub fn openapi() -> Value {
    // Documents gain fields, and a response has the further field `schema`.
    let allow_further_fields = RecursiveTransform(|schema: &mut Schema| {
        if schema.get("additionalProperties") == Some(&Value::Bool(false)) {
            schema.remove("additionalProperties");
        }
    });
    let mut settings = SchemaSettings::draft2020_12().with_transform(allow_further_fields);
    settings.definitions_path = "/components/schemas".into();
    let mut generator = settings.into_generator();
    let content = |schema: Schema| json!({ "application/json": { "schema": schema } });
    let error = content(generator.subschema_for::<UserError>());
    let mut paths = Map::new();
    for row in Call::rows().into_iter().filter(|row| row.privilege != Privilege::Local) {
        let (path, mut arguments) = (row.path(), (row.request)(&mut generator));
        let (name, needs_arguments) = (path.replace('/', "_"), decode(&path, b"").is_err());
        let mut operation = json!({
            "operationId": name,
            "description": arguments.remove("description").unwrap_or_else(|| json!(path)),
            "x-role": row.privilege.name(),
            "x-audited": row.audit != Audit::Never,
            "responses": {
                "200": { "description": "Done", "content": content((row.response)(&mut generator)) },
                "default": { "description": "Refused or failed", "content": error },
            },
        });
        let mut methods = json!({});
        if row.audit == Audit::Never && !needs_arguments {
            methods["get"] = operation.clone();
            methods["get"]["operationId"] = json!(format!("get_{name}"));
        }
        if row.has_arguments {
            operation["requestBody"] = json!({ "required": needs_arguments, "content": content(arguments) });
        }
        methods["post"] = operation;
        paths.insert(format!("/v1/{path}"), methods);
    }
    json!({
        "openapi": "3.1.0",
        "info": { "title": "pontoon control API", "version": env!("CARGO_PKG_VERSION") },
        "security": [{ "token": [] }],
        "paths": paths,
        "components": {
            "securitySchemes": { "token": { "type": "http", "scheme": "bearer" } },
            "schemas": generator.take_definitions(true),
        },
    })
}
