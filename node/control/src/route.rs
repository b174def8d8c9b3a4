//! Derives both ends of a call from its row in `call`.
//!
//! ```text
//!   call::Drain ──> Call::Drain ──(socket)──> Dispatch ──> Handle<call::Drain> ──> Response ──> api::Drained
//! ```
//!
//! Only the two ends know the types. Everything between them handles `Call` and `Response`, and is compiled once.

use std::any::Any;
use std::fmt::Debug;
use std::pin::Pin;

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::{Call, ControlResult};

pub type BoxFuture<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// The arguments of one call. `calls!` implements this trait.
///
/// The functions have no default bodies, so that their serde code is compiled in this crate, not in each caller.
pub trait Request: Into<Call> + Send + 'static {
    type Response: DeserializeOwned + Send + 'static;

    fn erase(response: Self::Response) -> Response;
    /// Parses the line of a successful reply.
    fn parse_reply(line: &[u8]) -> serde_json::Result<Self::Response>;
}

/// Executes one kind of request.
pub trait Handle<R: Request>: Sync {
    fn handle(&self, request: R) -> impl Future<Output = ControlResult<R::Response>> + Send;
}

/// Passes a call to its handler. Implemented only if `H` handles every call, so a missing handler does not compile.
pub trait Dispatch<H> {
    fn dispatch(self, handler: &H) -> BoxFuture<'_, ControlResult<Response>>;
}

/// The response to any request.
pub type Response = Box<dyn AnyResponse>;

pub trait AnyResponse: Any + Debug + Send {
    /// Appends the JSON document to `out`.
    fn write_json(&self, out: &mut Vec<u8>) -> serde_json::Result<()>;
}

impl<T: Serialize + Any + Debug + Send> AnyResponse for T {
    fn write_json(&self, out: &mut Vec<u8>) -> serde_json::Result<()> {
        serde_json::to_writer(out, self)
    }
}

pub(crate) fn route<R: Request>(
    handler: &impl Handle<R>,
    request: R,
) -> BoxFuture<'_, ControlResult<Response>> {
    Box::pin(async move { handler.handle(request).await.map(R::erase) })
}

/// Defines an enum of calls as it appears on the wire, its `Dispatch`, and a `Request` struct for each row.
///
/// A row begins with `Name`, `Name { field: Type }` or `Name(field: Type)`, and ends with `-> Response, Privilege;` or
/// `-> Response, Privilege, audit(field, key = value) if condition;`. Its name on the wire is `Name` in snake case, or the
/// text after `as`. `[waits MILLISECONDS]` after the privilege extends its deadline. Each `Group(GroupCall)` after `with` contains another such enum.
macro_rules! calls {
    (
        $(#[$enum_doc:meta])*
        pub enum $calls:ident $(with $($group:ident($nested:ty)),+)? {$(
            $(#[$doc:meta])*
            $name:ident $(as $wire:literal)?
                $({ $($(#[$attribute:meta])* $field:ident: $type:ty),+ $(,)? })? $(($only:ident: $only_type:ty))?
                -> $response:ty, $privilege:ident $([waits $waits:expr])?
                $(, $audit:ident($($key:ident $(= $value:expr)?),*) $(if $condition:expr)?)?;
        )+}
    ) => {
        $(#[$enum_doc])*
        #[derive(Debug, serde::Serialize, serde::Deserialize)]
        #[serde(rename_all = "snake_case", deny_unknown_fields)]
        pub enum $calls {
            $($(#[serde(rename = $wire)])? $name $({ $($(#[$attribute])* $field: $type),+ })? $(($only_type))?,)+
            $($($group($nested),)+)?
        }

        impl $calls {
            /// Returns the rows of all calls.
            pub fn rows() -> Vec<&'static $crate::Row> {
                [vec![$(&$name::ROW),+] $($(, <$nested>::rows())+)?].concat()
            }

            pub fn row(&self) -> &'static $crate::Row {
                match self {
                    $(Self::$name { .. } => &$name::ROW,)+
                    $($(Self::$group(call) => call.row(),)+)?
                }
            }

            /// Returns the time that the call may take beyond that of any other.
            #[allow(unused_variables, reason = "a row waits for at most one of its fields")]
            pub(crate) fn waits_ms(&self) -> u64 {
                match self {
                    $(Self::$name $({ $($field),+ })? $(($only))? => [$($waits,)? 0][0],)+
                    $($(Self::$group(call) => call.waits_ms(),)+)?
                }
            }

            /// Returns the arguments for the audit record, or `None` if this call leaves no record.
            #[allow(unused_variables, reason = "a row records only some of its fields")]
            pub fn audited(&self) -> Option<$crate::AuditArguments> {
                match self {
                    $(Self::$name $({ $($field),+ })? $(($only))? => {
                        calls!(@record $([$((stringify!($key), calls!(@json $($value,)? $key))),*] $($condition)?)?)
                    })+
                    $($(Self::$group(call) => call.audited(),)+)?
                }
            }
        }

        impl<H> $crate::Dispatch<H> for $calls
        where
            $(H: $crate::Handle<$name>,)+
            $($($nested: $crate::Dispatch<H>,)+)?
        {
            fn dispatch(self, handler: &H) -> $crate::BoxFuture<'_, $crate::ControlResult<$crate::Response>> {
                match self {
                    $(Self::$name $({ $($field),+ })? $(($only))? => {
                        $crate::route::route(handler, $name $({ $($field),+ })? $(($only))?)
                    })+
                    $($(Self::$group(call) => call.dispatch(handler),)+)?
                }
            }
        }

        $($(impl From<$nested> for $calls {
            fn from(call: $nested) -> Self {
                Self::$group(call)
            }
        })+)?

        $(
            calls!(@struct $(#[$doc])* $name $({ $($(#[$attribute])* pub $field: $type),+ })? $((pub $only_type))?);

            impl $name {
                const ROW: $crate::Row = $crate::Row {
                    group: stringify!($calls),
                    name: [$($wire,)? stringify!($name)][0],
                    has_arguments: !stringify!($($($field)+)? $($only)?).is_empty(),
                    privilege: $crate::Privilege::$privilege,
                    audit: calls!(@audit $($audit)?),
                    request: <$name as schemars::JsonSchema>::json_schema,
                    response: schemars::SchemaGenerator::subschema_for::<$response>,
                };
            }

            impl From<$name> for $crate::Call {
                fn from($name $({ $($field),+ })? $(($only))?: $name) -> Self {
                    $calls::$name $({ $($field),+ })? $(($only))?.into()
                }
            }

            impl $crate::Request for $name {
                type Response = $response;

                fn erase(response: $response) -> $crate::Response {
                    Box::new(response)
                }

                fn parse_reply(line: &[u8]) -> serde_json::Result<$response> {
                    Ok(serde_json::from_slice::<$crate::wire::Success<$response>>(line)?.ok)
                }
            }
        )+
    };
    (@audit) => { $crate::Audit::Never };
    (@audit audit) => { $crate::Audit::Committed };
    (@audit audit_offline) => { $crate::Audit::Offline };
    (@record) => { None };
    (@record $arguments:tt) => { Some(Vec::from($arguments)) };
    (@record $arguments:tt $condition:expr) => { $condition.then(|| Vec::from($arguments)) };
    (@json $value:expr $(, $key:ident)?) => { serde_json::json!($value) };
    (@struct $(#[$doc:meta])* $name:ident { $($fields:tt)+ }) => {
        $(#[$doc])* #[derive(Debug, schemars::JsonSchema)] #[serde(deny_unknown_fields)]
        pub struct $name { $($fields)+ }
    };
    (@struct $(#[$doc:meta])* $name:ident $($tuple:tt)?) => {
        $(#[$doc])* #[derive(Debug, schemars::JsonSchema)] pub struct $name $($tuple)?;
    };
}
pub(crate) use calls;
