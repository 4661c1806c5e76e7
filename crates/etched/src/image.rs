//! The rules of the nonroot image. The image selects them with `ETCHED_DEFAULT_` variables, so they also apply with
//! another command or with a config file. Without those variables, nothing here has an effect.

use std::path::Path;

use etched_server::Config;
use etched_server_flags::environment::Environment;

/// The default data directory of Bitnami's image.
const BITNAMI_DATA_DIR: &str = "/bitnami/etcd/data";

/// Returns whether the image requires authentication, and the user has not opted out. The opt-out has the same name and
/// values as in Bitnami's image.
pub(crate) fn requires_authentication(environment: &Environment) -> bool {
    let allows = |name: &str| {
        let value = environment.get(name)?.trim().to_ascii_lowercase();
        Some(matches!(value.as_str(), "yes" | "true" | "1"))
    };
    allows("ETCHED_DEFAULT_ALLOW_NONE_AUTHENTICATION") == Some(false)
        && allows("ALLOW_NONE_AUTHENTICATION") != Some(true)
}

/// Refuses to create a store where the image that this one replaces would have used another directory.
///
/// etcd's image resolves a relative directory under `/var/lib/etcd`, and this image under `/`. Changing the working
/// directory would only move the problem, because existing volumes rely on either one.
pub(crate) fn check_data_dir(config: &Config, environment: &Environment) -> Result<(), String> {
    let volume = environment.get("ETCHED_DEFAULT_DATA_DIR").map(Path::new);
    let Some(volume) = volume.filter(|volume| volume.is_absolute()) else { return Ok(()) };
    let dir = &config.data_dir;
    if config.paths().member.exists() {
        return Ok(());
    }
    if dir.is_relative() {
        return Err(format!(
            "the relative data directory {} has no data, and may be outside the volume. Set an absolute path. etcd's \
             image would use {}",
            dir.display(),
            volume.join(dir).display()
        ));
    }
    // The directory of another image may be unreadable for this user, so its existence must suffice.
    let name = format!("{}.etcd", config.name);
    let others = [volume.join(&name), Path::new("/").join(&name), BITNAMI_DATA_DIR.into()];
    let Some(other) = others.iter().find(|other| dir == volume && other.exists()) else {
        return Ok(());
    };
    Err(format!(
        "{} has no data, but {other} exists, where another etcd image keeps its data. Set ETCD_DATA_DIR={other}, or \
         remove that directory",
        dir.display(),
        other = other.display()
    ))
}
