//! Derives the action of a request from the route table.

use std::fmt;

use http::Method;
use serde::Serialize;

use crate::Access;
use crate::route::Route;

/// Words in the paths of `Read` routes that do not query entries.
const INSPECTED: [&str; 8] = [
    "rules",
    "alerts",
    "notifications",
    "searches",
    "limits",
    "active-queries",
    "rejections",
    "format_query",
];

/// What a request did. This is the stream label `action`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Action {
    /// Read entries, or anything computed from them.
    Query,
    /// Read all entries of a query.
    Export,
    /// Start a live tail.
    Tail,
    /// Read rules, delete requests, limits or the state of the cluster.
    Inspect,
    /// Create a delete request.
    Delete,
    /// Cancel a delete request.
    CancelDelete,
    /// Store a rule group.
    SetRules,
    /// Delete rule groups.
    DeleteRules,
    /// Send a test message to a channel.
    TestChannel,
    /// Store a saved search.
    SaveSearch,
    /// Delete a saved search.
    DeleteSearch,
    /// Cancel a running query.
    CancelQuery,
    /// Flush, shut down, change the log level, or forget an ingester.
    Operate,
    /// Sign in to the web UI.
    SignIn,
    /// Sign out of the web UI.
    SignOut,
    /// Any request that was not authenticated or not authorized, and any failed sign-in.
    Refused,
}

impl fmt::Display for Action {
    /// Writes the name that events and the process log use.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

impl Action {
    /// Returns the action of an authorized request, or `None` if it is recorded only when refused.
    ///
    /// The access level decides whether a route is recorded, so that a new route is recorded by default. The path only
    /// selects a more specific action.
    pub fn for_request(route: &Route, method: &Method) -> Option<Self> {
        let path = route.path;
        let is_get = route.only_reads(method);
        let is_delete = method == Method::DELETE;

        Some(match route.access {
            Access::Open if path == "/auth/callback" => Self::SignIn,
            Access::Open if path == "/auth/logout" => Self::SignOut,
            Access::Open | Access::Metrics | Access::Authenticated | Access::Write => return None,

            // Clients probe this to detect the server.
            Access::Read if path.ends_with("/buildinfo") => return None,
            // The health must be available while audit events cannot be stored.
            Access::Read | Access::Operate if path.starts_with("/api/v1/status") => return None,
            // Each request of a tool is recorded as well, with its query.
            Access::Read if path == "/mcp" => Self::Inspect,
            Access::Read if path.ends_with("/entries") => Self::Export,
            Access::Read if path.ends_with("/tail") => Self::Tail,
            Access::Read if INSPECTED.iter().any(|word| path.contains(word)) => Self::Inspect,
            Access::Read => Self::Query,

            Access::Rules | Access::Delete | Access::Admin | Access::Operate if is_get => Self::Inspect,
            Access::Rules if path.ends_with("/test") => Self::TestChannel,
            Access::Rules if path.ends_with("/searches") && is_delete => Self::DeleteSearch,
            Access::Rules if path.ends_with("/searches") => Self::SaveSearch,
            Access::Rules if is_delete => Self::DeleteRules,
            Access::Rules => Self::SetRules,
            Access::Delete if is_delete => Self::CancelDelete,
            Access::Delete => Self::Delete,
            Access::Admin if is_delete => Self::CancelQuery,
            Access::Admin | Access::Operate => Self::Operate,
        })
    }

    /// Returns `true` if the request reads entries, or anything computed from them.
    pub fn reads_entries(self) -> bool {
        matches!(self, Self::Query | Self::Export | Self::Tail)
    }

    /// Returns `false` for the actions that anyone can attempt, and that touch no data.
    pub(super) fn needs_admission(self) -> bool {
        !matches!(self, Self::SignIn | Self::SignOut | Self::Refused)
    }

    pub(super) fn is_change(self) -> bool {
        match self {
            Self::Query | Self::Export | Self::Tail | Self::Inspect => false,
            Self::SignIn | Self::SignOut | Self::Refused => false,
            Self::Delete
            | Self::CancelDelete
            | Self::SetRules
            | Self::DeleteRules
            | Self::TestChannel
            | Self::SaveSearch
            | Self::DeleteSearch
            | Self::CancelQuery
            | Self::Operate => true,
        }
    }
}
