//! The `ip()` matcher for line filters and label filters.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use skald_literals::strings::quote;

use super::StageError;

/// An inclusive range of IP addresses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct IpMatcher {
    first: IpAddr,
    last: IpAddr,
}

impl IpMatcher {
    /// Parses an address (`10.0.0.1`), a range (`10.0.0.1-10.0.0.9`) or a CIDR block (`10.0.0.0/8`).
    pub(crate) fn new(pattern: &str) -> Result<Self, StageError> {
        Self::parse(pattern).ok_or_else(|| StageError(format!("ip: invalid pattern: {}", quote(pattern))))
    }

    fn parse(pattern: &str) -> Option<Self> {
        if let Some((address, prefix_len)) = pattern.split_once('/') {
            let address: IpAddr = address.parse().ok()?;
            if prefix_len.starts_with('+') || (prefix_len.len() > 1 && prefix_len.starts_with('0')) {
                return None;
            }
            let prefix_len: u32 = prefix_len.parse().ok()?;
            return Self::from_cidr(address, prefix_len);
        }

        if let Some((first, last)) = pattern.split_once('-') {
            let first: IpAddr = first.parse().ok()?;
            let last: IpAddr = last.parse().ok()?;
            return (first.is_ipv4() == last.is_ipv4() && first <= last).then_some(Self { first, last });
        }

        let address = pattern.parse().ok()?;
        Some(Self { first: address, last: address })
    }

    fn from_cidr(address: IpAddr, prefix_len: u32) -> Option<Self> {
        match address {
            IpAddr::V4(address) if prefix_len <= Ipv4Addr::BITS => {
                let host_mask = Ipv4Addr::from(u32::MAX.unbounded_shr(prefix_len));
                Some(Self { first: (address & !host_mask).into(), last: (address | host_mask).into() })
            }
            IpAddr::V6(address) if prefix_len <= Ipv6Addr::BITS => {
                let host_mask = Ipv6Addr::from(u128::MAX.unbounded_shr(prefix_len));
                Some(Self { first: (address & !host_mask).into(), last: (address | host_mask).into() })
            }
            _ => None,
        }
    }

    fn contains(&self, address: IpAddr) -> bool {
        address.is_ipv4() == self.first.is_ipv4() && self.first <= address && address <= self.last
    }

    /// Returns `true` if `text` contains an address in the range.
    pub(crate) fn is_match(&self, text: &[u8]) -> bool {
        any_address(text, |address| self.contains(address))
    }
}

/// Returns `true` if `text` contains any address.
pub(super) fn has_address(text: &[u8]) -> bool {
    any_address(text, |_| true)
}

/// Like Loki, scans for the start of an address and then greedily consumes address characters.
fn any_address(text: &[u8], is_wanted: impl Fn(IpAddr) -> bool) -> bool {
    let mut offset = 0;
    while offset < text.len() {
        if let Some(candidate) = leading_candidate(&text[offset..]) {
            if parse_address(candidate).is_some_and(&is_wanted) {
                return true;
            }
            offset += candidate.len();
        }
        offset += 1;
    }
    false
}

/// Returns the address characters at the start of `text`, if it starts like an address.
#[inline]
fn leading_candidate(text: &[u8]) -> Option<&[u8]> {
    let len = if has_ipv4_prefix(text) {
        text.iter().take_while(|b| b.is_ascii_digit() || **b == b'.').count()
    } else if has_ipv6_prefix(text) {
        text.iter().take_while(|b| b.is_ascii_hexdigit() || matches!(b, b':' | b'.')).count()
    } else {
        return None;
    };
    Some(&text[..len])
}

fn parse_address(text: &[u8]) -> Option<IpAddr> {
    str::from_utf8(text).ok()?.parse().ok()
}

/// Returns `true` if `text` starts with one to three digits and a period.
fn has_ipv4_prefix(text: &[u8]) -> bool {
    let Some(head) = text.first_chunk::<4>() else { return false };
    let digits = head.iter().take_while(|b| b.is_ascii_digit()).count();
    digits > 0 && head.get(digits) == Some(&b'.')
}

/// Returns `true` if `text` starts with `::` and a hex digit, or with one to four hex digits and a colon.
fn has_ipv6_prefix(text: &[u8]) -> bool {
    if let [b':', b':', next, ..] = text {
        return next.is_ascii_hexdigit();
    }
    let digits = text.iter().take(5).take_while(|b| b.is_ascii_hexdigit()).count();
    (1..=4).contains(&digits) && text.get(digits) == Some(&b':')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn matches_only_complete_addresses() {
        for (pattern, text, expected) in [
            ("10.0.0.0/8", "peer 10.1.2.3:80", true),
            ("10.0.0.0/8", "peer 110.1.2.3:80", false),
            ("10.0.0.1-10.0.0.9", "a=10.0.0.9", true),
            ("10.0.0.1-10.0.0.9", "a=10.0.0.10", false),
            ("0.0.0.0/0", "999.1.1.1", false),
            ("::1", "from ::1 to", true),
            ("2001:db8::/32", "2001:db8::7 GET", true),
            ("1.2.3.4", "v1.2.3.4.5", false),
        ] {
            assert_eq!(
                IpMatcher::new(pattern).unwrap().is_match(text.as_bytes()),
                expected,
                "{pattern} in {text}"
            );
        }
    }

    #[test]
    fn rejects_invalid_patterns() {
        for invalid in ["bad", "10.0.0.0/99", "", "10.0.0.9-10.0.0.1", "::1-10.0.0.1", "10.0.0.1/"] {
            assert_eq!(
                IpMatcher::new(invalid).unwrap_err().to_string(),
                format!("ip: invalid pattern: \"{invalid}\"")
            );
        }
    }
}
