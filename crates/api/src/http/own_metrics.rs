//! Metrics that etcd does not have. Their names begin with `etched_`.

use std::fmt::{Display, Write as _};

use crate::state::Api;

pub(super) fn render(text: &mut String, shared: &Api) {
    let repairs = shared.repair.history.get().map_or(&[][..], Vec::as_slice);
    text.push_str(&etched_member::repair::state::metrics(repairs, false));
    let free = shared.disk_available_bytes();
    // A volume that reports no size has no line.
    let free = (free != u64::MAX).then(|| (String::new(), free));
    let help =
        "Free bytes on the volume of the store or of the write-ahead log, whichever has less.";
    family(text, "disk_available_bytes", "gauge", help, free);
    let expiries = shared.certificate_expiries().into_iter();
    let expiries = expiries.map(|(port, time)| (format!("{{port=\"{port}\"}}"), time));
    let help =
        "When the certificate for clients or for other members expires, in seconds since 1970.";
    family(text, "certificate_expiry_timestamp_seconds", "gauge", help, expiries);
    let clients = shared.clients.counts().into_iter();
    let clients = clients.map(|(client, count)| (format!("{{client=\"{client}\"}}"), count));
    let help = "The total number of gRPC requests from each client, by its address.";
    family(text, "client_requests_total", "counter", help, clients);
}

/// Lines with their labels and values. Without any, the metric is left out.
fn family(
    text: &mut String,
    name: &str,
    kind: &str,
    help: &str,
    lines: impl IntoIterator<Item = (String, impl Display)>,
) {
    let mut head = format!("# HELP etched_{name} {help}\n# TYPE etched_{name} {kind}\n");
    for (labels, value) in lines {
        let _ = writeln!(text, "{}etched_{name}{labels} {value}", std::mem::take(&mut head));
    }
}
