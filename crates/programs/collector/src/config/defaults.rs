//! Declares sections of the configuration whose defaults stand beside their fields.

/// Declares a config struct and its `Default`. Each field is written as `name: Type = default`. Unknown keys are refused.
macro_rules! with_defaults {
    ($(#[$attr:meta])* pub(crate) struct $name:ident { $($(#[$meta:meta])* $field:ident: $ty:ty = $default:expr,)* }) => {
        $(#[$attr])*
        #[derive(Clone, Debug, PartialEq, serde::Deserialize, serde::Serialize)]
        #[serde(default, deny_unknown_fields)]
        pub(crate) struct $name {
            $($(#[$meta])* pub(crate) $field: $ty,)*
        }

        impl Default for $name {
            fn default() -> Self {
                Self { $($field: $default,)* }
            }
        }
    };
}
pub(super) use with_defaults;
