//! Puts the cause into the errors of `object_store`. It passes on the XML error documents of S3, GCS and Azure as text,
//! and its message for a failed connection omits why that failed.

use object_store::Error;
use object_store::client::HttpError;
use skald_runtime::format_error_chain;

type Source = Box<dyn std::error::Error + Send + Sync>;

/// A failed connection, whose message includes those of all its causes.
#[derive(Debug, thiserror::Error)]
#[error("{message}")]
struct ConnectionError {
    message: String,
    source: Source,
}

pub(super) const MISSING_BUCKET: &[&str] = &["NoSuchBucket", "ContainerNotFound"];
pub(super) const SKEWED_CLOCK: &[&str] = &["RequestTimeTooSkewed"];

/// The remedy for the error codes that a mistake in the configuration causes.
const REMEDIES: [(&[&str], &str); 7] = [
    (MISSING_BUCKET, "create the bucket, or correct its name"),
    (&["InvalidAccessKeyId"], "check access_key_id and the endpoint"),
    (&["SignatureDoesNotMatch"], "check secret_access_key"),
    (&["ExpiredToken", "InvalidToken"], "renew the session token"),
    (
        &["AccessDenied", "AuthorizationPermissionMismatch"],
        "allow the credentials to list, read, write and delete objects",
    ),
    (&["AuthorizationHeaderMalformed", "PermanentRedirect"], "set the region of the bucket"),
    (SKEWED_CLOCK, "correct the clock of this machine"),
];

/// Rewrites an error with an XML document to start with its code, message and remedy, and adds the cause to that of a
/// failed connection. The kind of the error is unchanged.
pub(super) fn clarify(mut error: Error) -> Error {
    if let Error::Generic { source, .. }
    | Error::NotFound { source, .. }
    | Error::PermissionDenied { source, .. }
    | Error::Unauthenticated { source, .. } = &mut error
        && let Some(summary) = summarize(&source.to_string())
    {
        *source = summary.into();
    }

    match error {
        Error::Generic { store, source } if is_connection_error(source.as_ref()) => {
            let message = format_error_chain(source.as_ref());
            Error::Generic { store, source: Box::new(ConnectionError { message, source }) }
        }
        other => other,
    }
}

/// Returns `true` if the store has sent an error document with one of `codes`.
pub(super) fn has_code(error: &Error, codes: &[&str]) -> bool {
    element(&error.to_string(), "Code").is_some_and(|code| codes.contains(&code))
}

fn is_connection_error(error: &(dyn std::error::Error + 'static)) -> bool {
    std::iter::successors(Some(error), |cause| cause.source()).any(<dyn std::error::Error>::is::<HttpError>)
}

/// Like [`clarify`], but returns only the cause, for a request whose path means nothing to the user.
pub(super) fn describe(error: &Error) -> String {
    let summary = std::error::Error::source(error).and_then(|source| summarize(&source.to_string()));
    summary.unwrap_or_else(|| format_error_chain(error))
}

/// Like [`describe`], but without the request, and with only the innermost cause of a failed connection.
pub(super) fn describe_briefly(error: &Error) -> String {
    let causes = std::iter::successors(std::error::Error::source(error), |cause| cause.source());
    let innermost = causes.last().map_or_else(|| error.to_string(), ToString::to_string);
    summarize_document(&innermost).unwrap_or(innermost)
}

fn summarize(description: &str) -> Option<String> {
    let (request, document) = description.split_at(description.find('<')?);
    let summary = summarize_document(document)?;
    Some(format!("{summary} ({})", request.trim_end_matches([':', ' ', '\u{feff}'])))
}

fn summarize_document(document: &str) -> Option<String> {
    let code = element(document, "Code")?;

    let mut summary = code.to_owned();
    if let Some(message) = element(document, "Message").and_then(|message| message.lines().next()) {
        let message = message.replace("&apos;", "'").replace("&#39;", "'");
        summary = format!("{summary}: {}", message.trim_end_matches('.'));
    }
    if let Some((_, remedy)) = REMEDIES.iter().find(|(codes, _)| codes.contains(&code)) {
        summary = format!("{summary}; {remedy}");
    }
    Some(summary)
}

fn element<'a>(document: &'a str, name: &str) -> Option<&'a str> {
    let (_, rest) = document.split_once(&format!("<{name}>"))?;
    rest.split('<').next()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn puts_cause_and_remedy_in_place_of_xml() {
        let source = "PUT: 403 Forbidden: <?xml version=\"1.0\"?>\n<Error><Code>SignatureDoesNotMatch</Code>\
                      <Message>Wrong signature.</Message><StringToSign>x</StringToSign></Error>";
        let error = Error::PermissionDenied { path: "p".into(), source: source.into() };
        let expected = "SignatureDoesNotMatch: Wrong signature; check secret_access_key (PUT: 403 Forbidden)";
        assert_eq!(describe(&error), expected);
        assert!(clarify(error).to_string().ends_with(expected));
        assert_eq!(summarize("502 Bad Gateway: <html>"), None);
    }

    #[test]
    fn names_cause_of_failed_connection() {
        let source = std::io::Error::from(std::io::ErrorKind::ConnectionRefused).into();
        let request = ConnectionError { message: "error sending request".into(), source };
        let source = HttpError::new(object_store::client::HttpErrorKind::Connect, request).into();

        let error = Error::Generic { store: "S3", source };
        assert!(describe(&error).ends_with("error sending request: connection refused"));
        assert!(clarify(error).to_string().ends_with("error sending request: connection refused"));
    }
}
