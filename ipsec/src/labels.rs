//! Declares enums whose variants have stable labels, for metrics, logs and JSON.

/// Declares an enum from `Variant = "label"` pairs, with `ALL` and the named method that returns the label.
#[macro_export]
macro_rules! labelled {
    (
        $(#[$attribute:meta])*
        pub enum $name:ident { $($(#[$doc:meta])* $variant:ident = $label:literal,)* }
        $(#[$method_doc:meta])*
        pub fn $method:ident;
    ) => {
        $(#[$attribute])*
        pub enum $name { $($(#[$doc])* $variant,)* }

        impl $name {
            /// All variants, in discriminant order.
            pub const ALL: [$name; [$($label),*].len()] = [$($name::$variant),*];

            $(#[$method_doc])*
            pub fn $method(self) -> &'static str {
                match self { $($name::$variant => $label,)* }
            }
        }
    };
}
