//! The releases of etcd whose data directories and snapshots can be read.

/// The supported minor versions of etcd 3.
const MINORS: std::ops::RangeInclusive<u64> = 5..=8;

/// The major and minor version, if it is supported.
pub fn supported_version(version: &str) -> Option<String> {
    let mut parts = version.split('.');
    let minor = parts.next().filter(|major| *major == "3").and(parts.next())?;
    MINORS.contains(&minor.parse().ok()?).then(|| format!("3.{minor}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_3_5_to_3_8_are_supported() {
        for (version, name) in
            [("3.5.0", "3.5"), ("3.6", "3.6"), ("3.7.0", "3.7"), ("3.8.0", "3.8")]
        {
            assert_eq!(supported_version(version).as_deref(), Some(name));
        }
        for version in ["3.4.0", "3.9.0", "4.6.0", "", "3", "3.x"] {
            assert_eq!(supported_version(version), None, "{version}");
        }
    }
}
