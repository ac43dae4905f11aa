//! Checks that a setting whose name suggests a credential or a URL has a type that redacts it.

/// The last words of such names.
const SENSITIVE_WORDS: &str =
    "credentials endpoint header headers key params password proxy secret server token uri url";

/// Words in the name of a struct that holds settings or flags.
const SETTINGS_WORDS: [&str; 6] = ["Args", "Config", "Connection", "Flags", "OAuth", "Section"];

/// Settings that match but hold no credential. Validation rejects a `redirect_url` with one.
const PUBLIC_SETTINGS: [&str; 2] = ["no_proxy", "redirect_url"];

/// Returns a finding for each such field with a plain string type in the Rust file `name`.
pub(crate) fn check(name: &str, text: &str) -> Vec<String> {
    let mut findings = Vec::new();
    let mut is_parsed = false;
    let mut is_settings = false;
    // Settings are parsed by serde or clap. The collector declares some in macros that add the derives.
    let is_settings_file = name.contains("/config/") || name.ends_with("/settings.rs");
    for (index, line) in text.lines().map(str::trim).enumerate() {
        let declaration = line.trim_start_matches("pub(crate) ").trim_start_matches("pub(super) ");
        let declaration = declaration.trim_start_matches("pub ");
        if line.starts_with("#[derive(") || line.ends_with("with_defaults! {") || line == "with_http! {" {
            is_parsed =
                ["Deserialize", "Args", "with_defaults", "with_http"].iter().any(|word| line.contains(word));
        } else if let Some(rest) = declaration.strip_prefix("struct ") {
            let has_settings_name = SETTINGS_WORDS.iter().any(|word| rest.contains(word));
            is_settings = std::mem::take(&mut is_parsed)
                && line.ends_with('{')
                && (is_settings_file || has_settings_name);
        } else if line == "}" {
            is_settings = false;
        } else if let Some((field, kind)) = declaration.split_once(": ")
            && is_settings
            && is_sensitive(field)
            && !kind.contains("Secret")
            && ["String", "Url", "Value"].iter().any(|plain| kind.contains(plain))
        {
            findings.push(format!(
                "{name}:{}: {field} may hold a credential; use Secret or SecretUrl",
                index + 1
            ));
        }
    }
    findings
}

fn is_sensitive(field: &str) -> bool {
    let last_word = field.rsplit('_').next().unwrap_or_default();
    !field.contains(' ')
        && SENSITIVE_WORDS.split(' ').any(|word| word == last_word)
        && !PUBLIC_SETTINGS.contains(&field)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reports_plain_strings_in_settings() {
        let findings = |name: &str, field: &str| {
            check("a.rs", &format!("#[derive(Deserialize)]\npub struct {name} {{\n    pub {field},\n}}"))
                .len()
        };
        assert_eq!(findings("Config", "api_key: String"), 1);
        assert_eq!(findings("Config", "headers: BTreeMap<String, String>"), 1);
        assert_eq!(findings("Config", "headers: BTreeMap<String, Secret>"), 0);
        assert_eq!(findings("Config", "key_file: String"), 0);
        assert_eq!(findings("Response", "url: String"), 0);
    }
}
