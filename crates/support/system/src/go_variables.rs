//! Parses the Go runtime variables that etcd operators set. Each function returns `None` for an invalid value and
//! `Some(None)` for a value that means "no limit".

/// `GOMEMLIMIT`: a whole number of bytes with an optional unit, or `off`.
pub(crate) fn memory_limit(text: &str) -> Option<Option<usize>> {
    if text == "off" {
        return Some(None);
    }
    let (digits, unit) = text.split_at(text.bytes().take_while(u8::is_ascii_digit).count());
    let shift = match unit {
        "" | "B" => 0,
        "KiB" => 10,
        "MiB" => 20,
        "GiB" => 30,
        "TiB" => 40,
        _ => return None,
    };
    let bytes = digits.parse::<i64>().ok()?.checked_mul(1 << shift)?;
    // `i64::MAX` is Go's default. With 0, Go collects garbage continuously but does not limit anything.
    Some(usize::try_from(bytes).ok().filter(|_| bytes != i64::MAX && bytes != 0))
}

/// `GOMAXPROCS`: a positive number.
pub(crate) fn cores(text: &str) -> Option<Option<usize>> {
    text.parse().ok().filter(|cores| *cores > 0).map(Some)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gomemlimit_is_parsed_with_go_units() {
        for (text, bytes) in [("7", 7), ("7B", 7), ("256MiB", 256 << 20), ("2GiB", 2 << 30)] {
            assert_eq!(memory_limit(text), Some(Some(bytes)), "{text}");
        }
        for text in ["off", "0", "9223372036854775807"] {
            assert_eq!(memory_limit(text), Some(None), "{text}");
        }
        for text in ["MiB", "1.5GiB", "1GB", "1Gi", "-1", " 1", "99999999999TiB"] {
            assert_eq!(memory_limit(text), None, "{text}");
        }
    }
}
