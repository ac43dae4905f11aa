//! The encodings of OTLP.

/// The encoding of a request and of its response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Format {
    /// OTLP's JSON mapping of protobuf.
    Json,
    /// Binary protobuf.
    Protobuf,
}

impl Format {
    /// Guesses the encoding of a request without a usable media type.
    pub fn detect(message: &[u8]) -> Option<Self> {
        match message {
            [b'{', ..] => Some(Self::Json),
            // The key of `resource_logs`.
            [0x0a, ..] => Some(Self::Protobuf),
            _ => None,
        }
    }

    /// Returns the value for `Content-Type`.
    pub fn media_type(self) -> &'static str {
        match self {
            Self::Json => "application/json",
            Self::Protobuf => "application/x-protobuf",
        }
    }
}
