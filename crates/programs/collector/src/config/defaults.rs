//! Declares sections of the configuration whose defaults stand beside their fields.

/// Like [`skald_config::with_defaults`], with the derives that all sections share. Unknown keys are refused.
macro_rules! with_defaults {
    ($(#[$attr:meta])* pub(crate) struct $name:ident { $($(#[$meta:meta])* $field:ident: $ty:ty = $default:expr,)* }) => {
        skald_config::with_defaults! {
            $(#[$attr])*
            #[derive(Clone, Debug, PartialEq, serde::Deserialize, serde::Serialize)]
            #[serde(default, deny_unknown_fields)]
            pub(crate) struct $name {
                $($(#[$meta])* pub(crate) $field: $ty = $default,)*
            }
        }
    };
}
pub(super) use with_defaults;
