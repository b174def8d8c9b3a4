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
/// A row is `Name -> Response;`, `Name { field: Type } -> Response;` or `Name(field: Type) -> Response;`. Its name on
/// the wire is `Name` in snake case, or the text after `as`. The variants after `with` contain other such enums.
macro_rules! calls {
    (
        $(#[$enum_doc:meta])*
        pub enum $calls:ident $(with $($group:ident($nested:ty)),+)? {$(
            $(#[$doc:meta])*
            $name:ident $(as $wire:literal)? $({ $($field:ident: $type:ty),+ $(,)? })? $(($only:ident: $only_type:ty))?
                -> $response:ty;
        )+}
    ) => {
        $(#[$enum_doc])*
        #[derive(Debug, serde::Serialize, serde::Deserialize)]
        #[serde(rename_all = "snake_case", deny_unknown_fields)]
        pub enum $calls {
            $($(#[serde(rename = $wire)])? $name $({ $($field: $type),+ })? $(($only_type))?,)+
            $($($group($nested),)+)?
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
            calls!(@struct $(#[$doc])* $name $({ $(pub $field: $type),+ })? $((pub $only_type))?);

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
    (@struct $(#[$doc:meta])* $name:ident { $($fields:tt)+ }) => {
        $(#[$doc])* #[derive(Debug)] pub struct $name { $($fields)+ }
    };
    (@struct $(#[$doc:meta])* $name:ident $($tuple:tt)?) => {
        $(#[$doc])* #[derive(Debug)] pub struct $name $($tuple)?;
    };
}
pub(crate) use calls;
