//! The `ip()` matcher for line filters and label filters.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

/// An inclusive range of IP addresses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct IpMatcher {
    first: IpAddr,
    last: IpAddr,
}

impl IpMatcher {
    /// Parses an address (`10.0.0.1`), a range (`10.0.0.1-10.0.0.9`) or a CIDR block (`10.0.0.0/8`).
    pub(crate) fn new(pattern: &str) -> Result<Self, String> {
        Self::parse(pattern)
            .ok_or_else(|| format!("ip: invalid pattern: {}", skald_gotext::strings::quote(pattern)))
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
            let (first, last): (IpAddr, IpAddr) = (first.parse().ok()?, last.parse().ok()?);
            return (first.is_ipv4() == last.is_ipv4() && first <= last).then_some(Self { first, last });
        }
        let address = pattern.parse().ok()?;
        Some(Self { first: address, last: address })
    }

    fn from_cidr(address: IpAddr, prefix_len: u32) -> Option<Self> {
        match address {
            IpAddr::V4(a) if prefix_len <= 32 => {
                let mask = u32::MAX.checked_shr(prefix_len).unwrap_or(0);
                let a = u32::from(a);
                Some(Self { first: Ipv4Addr::from(a & !mask).into(), last: Ipv4Addr::from(a | mask).into() })
            }
            IpAddr::V6(a) if prefix_len <= 128 => {
                let mask = u128::MAX.checked_shr(prefix_len).unwrap_or(0);
                let a = u128::from(a);
                Some(Self { first: Ipv6Addr::from(a & !mask).into(), last: Ipv6Addr::from(a | mask).into() })
            }
            _ => None,
        }
    }

    fn contains(&self, address: IpAddr) -> bool {
        address.is_ipv4() == self.first.is_ipv4() && self.first <= address && address <= self.last
    }

    /// Returns `true` if `text` contains an address in the range. Like Loki, it scans for the start of an
    /// address and then greedily consumes address characters.
    pub(crate) fn is_match(&self, text: &[u8]) -> bool {
        let mut i = 0;
        while i < text.len() {
            let rest = &text[i..];
            let is_address_byte: fn(u8) -> bool = if has_ipv4_prefix(rest) {
                |b| b.is_ascii_digit() || b == b'.'
            } else if has_ipv6_prefix(rest) {
                |b| b.is_ascii_hexdigit() || b == b':' || b == b'.'
            } else {
                i += 1;
                continue;
            };
            let len = rest.iter().take_while(|b| is_address_byte(**b)).count();
            let address = std::str::from_utf8(&rest[..len]).ok().and_then(|t| t.parse().ok());
            if address.is_some_and(|a| self.contains(a)) {
                return true;
            }
            i += len + 1;
        }
        false
    }
}

fn has_ipv4_prefix(t: &[u8]) -> bool {
    if t.len() < 4 || !t[0].is_ascii_digit() {
        return false;
    }
    t[1] == b'.' || (t[1].is_ascii_digit() && (t[2] == b'.' || (t[2].is_ascii_digit() && t[3] == b'.')))
}

fn has_ipv6_prefix(t: &[u8]) -> bool {
    if t.len() >= 3 && t[0] == b':' && t[1] == b':' && t[2].is_ascii_hexdigit() {
        return true;
    }
    let digits = t.iter().take(5).take_while(|b| b.is_ascii_hexdigit()).count();
    (1..=4).contains(&digits) && t.get(digits) == Some(&b':')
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
            assert_eq!(IpMatcher::new(invalid).unwrap_err(), format!("ip: invalid pattern: \"{invalid}\""));
        }
    }
}
