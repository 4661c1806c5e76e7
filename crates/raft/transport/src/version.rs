//! The major and minor version of a member, which determine whether two members are compatible.

/// A version without its patch number.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Version {
    pub(crate) major: u64,
    pub(crate) minor: u64,
}

impl Version {
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let mut parts = text.splitn(3, '.');
        let mut number = || {
            let digits = parts.next()?;
            digits.bytes().all(|byte| byte.is_ascii_digit()).then(|| digits.parse().ok())?
        };
        let version = Self { major: number()?, minor: number()? };
        let patch = parts.next()?.split(['-', '+']).next()?;
        patch.parse::<u64>().is_ok().then_some(version)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_compare_by_major_and_minor() {
        let version = |text| Version::parse(text).unwrap();
        assert_eq!(version("3.7.1"), version("3.7.0-rc.1+git"));
        assert!(version("3.6.16") < version("3.7.0") && version("3.7.0") < version("3.10.0"));
        for bad in ["", "3", "3.7", "3.x.1", "3.7.x", "+3.7.1", "3..1", "v3.7.1"] {
            assert_eq!(Version::parse(bad), None, "{bad:?}");
        }
    }
}
