//! Grants the permissions described on standard input, and prints the role's resulting permission order.
//!
//! Each line is a list of key numbers. The last is the permission to grant, and the others are the role's existing
//! permissions, in order. The output gives each permission's position in the input line. The compatibility tests
//! compare it with Go's sort.

use std::error::Error;
use std::io::{BufRead as _, Write as _};

use bytes::Bytes;
use etched_permissions::Store;
use etched_proto::{authpb, etcdserverpb as pb};
use prost::Message as _;

const ROLE: &str = "role";

fn main() -> Result<(), Box<dyn Error>> {
    let mut output = std::io::stdout().lock();
    for line in std::io::stdin().lock().lines() {
        let positions = granted(&line?)?;
        writeln!(output, "{}", positions.join(" "))?;
    }
    Ok(())
}

fn granted(line: &str) -> Result<Vec<String>, Box<dyn Error>> {
    let mut permissions = Vec::new();
    for (position, key) in line.split(' ').enumerate() {
        let key: u64 = key.parse()?;
        permissions.push(authpb::Permission {
            perm_type: 0,
            key: format!("key {key:08}").into(),
            range_end: format!("z{position}").into(),
        });
    }
    let last = permissions.pop();
    let role = authpb::Role { name: ROLE.into(), key_permission: permissions };
    let row = (ROLE, Bytes::from(role.encode_to_vec()));
    let mut store = Store::restore::<&str>([], [], [row])?;
    let grant = pb::AuthRoleGrantPermissionRequest { name: ROLE.to_owned(), perm: last };
    store.grant_permission(&grant)?;
    let positions = store.role_permissions(ROLE)?.into_iter();
    Ok(positions
        .map(|permission| String::from_utf8_lossy(&permission.range_end[1..]).into_owned())
        .collect())
}
