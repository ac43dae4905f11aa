//! Declares sections of the configuration whose defaults stand beside their fields.

/// Declares a struct and its `Default`. Each field is written as `name: Type = default`.
///
/// # Examples
/// ```
/// skald_config::with_defaults! {
///     struct Config {
///         /// The port to listen on.
///         port: u16 = 3100,
///     }
/// }
///
/// assert_eq!(Config::default().port, 3100);
/// ```
#[macro_export]
macro_rules! with_defaults {
    (
        $(#[$attr:meta])*
        $vis:vis struct $name:ident { $($(#[$meta:meta])* $field_vis:vis $field:ident: $ty:ty = $default:expr,)* }
    ) => {
        $(#[$attr])*
        $vis struct $name {
            $($(#[$meta])* $field_vis $field: $ty,)*
        }

        impl Default for $name {
            fn default() -> Self {
                Self { $($field: $default,)* }
            }
        }
    };
}
