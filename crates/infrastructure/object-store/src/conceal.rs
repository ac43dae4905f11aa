//! Removes from an error what only operators may know: the store's address, the bucket, and the account in the store's answer.
//!
//! An error of the store reaches tenants on many ways, such as a failed query, a warning, a rule's status and a notification.
//! None of them can leak what the error does not have.

use std::io;

use object_store::Error;

use crate::error::{OUT_OF_RANGE, io_error_kind, is_out_of_range};

const STORE: &str = "object store";
const PATH: &str = "<hidden>";
const REFERRAL: &str = "the server's log and `skald status` show operators the cause";

/// Returns an error of the same kind as `error`, which callers classify in the same way, but without its text.
pub(crate) fn conceal(error: &Error) -> Error {
    let source: Box<dyn std::error::Error + Send + Sync> = match io_error_kind(error) {
        _ if is_out_of_range(error) => OUT_OF_RANGE.into(),
        Some(kind) => io::Error::from(kind).into(),
        None => REFERRAL.into(),
    };

    let path = PATH.to_owned();
    match error {
        Error::NotFound { .. } => Error::NotFound { path, source },
        Error::AlreadyExists { .. } => Error::AlreadyExists { path, source },
        Error::Precondition { .. } => Error::Precondition { path, source },
        Error::NotModified { .. } => Error::NotModified { path, source },
        Error::PermissionDenied { .. } => Error::PermissionDenied { path, source },
        Error::Unauthenticated { .. } => Error::Unauthenticated { path, source },
        Error::NotImplemented { operation, .. } => {
            Error::NotImplemented { operation: operation.clone(), implementer: STORE.to_owned() }
        }
        Error::Generic { .. } | Error::JoinError { .. } => Error::Generic { store: STORE, source },
        // Like these, it is not retried.
        _ => Error::NotSupported { source },
    }
}

#[cfg(test)]
mod tests {
    use skald_runtime::format_error_chain;

    use super::*;
    use crate::is_full;

    #[test]
    fn keeps_the_class_of_an_error_and_none_of_its_text() {
        let path = || "acme-logs/a".to_owned();
        let answer = "GET http://acme-store/acme-logs: role acme-writer";
        let full = io::Error::new(io::ErrorKind::StorageFull, answer);
        for error in [
            Error::NotFound { path: path(), source: answer.into() },
            Error::AlreadyExists { path: path(), source: answer.into() },
            Error::Precondition { path: path(), source: answer.into() },
            Error::PermissionDenied { path: path(), source: answer.into() },
            Error::Unauthenticated { path: path(), source: answer.into() },
            Error::Generic { store: "S3", source: answer.into() },
            Error::Generic { store: "S3", source: format!("{answer}: 416 Range Not Satisfiable").into() },
            Error::Generic { store: "directory", source: full.into() },
        ] {
            let concealed = conceal(&error);
            assert!(!format_error_chain(&concealed).contains("acme"), "{concealed:?}");
            assert_eq!(std::mem::discriminant(&concealed), std::mem::discriminant(&error));
            assert_eq!(is_full(&concealed), is_full(&error));
            assert_eq!(is_out_of_range(&concealed), is_out_of_range(&error));
        }
    }
}
