//! Reads a member's settings from a config file, a file of variables, or the manifest of a static pod.

use std::io::Read as _;
use std::path::Path;

use etched_cli::go_values::io_reason;

use crate::environment::Environment;
use crate::yaml::Node;

/// A larger file is refused.
const BYTES_MAX: u64 = 1 << 20;

/// How a server would be started.
#[derive(Debug, Default, PartialEq)]
pub(super) struct Invocation {
    /// The arguments after the name of the program.
    pub(super) arguments: Vec<String>,
    pub(super) environment: Environment,
}

pub(super) fn read(path: &Path) -> Result<Invocation, String> {
    let mut bytes = Vec::new();
    let read =
        std::fs::File::open(path).and_then(|file| file.take(BYTES_MAX + 1).read_to_end(&mut bytes));
    if read.map_err(|error| io_reason(&error))? as u64 > BYTES_MAX {
        return Err("it is too large for a file of settings".to_owned());
    }
    if let Some(found) = variables(String::from_utf8_lossy(&bytes).trim_start_matches('\u{feff}')) {
        return Ok(found);
    }
    match Node::parse(&bytes) {
        Ok(root) if root.get_all("kind").next().is_some() => pod(&root),
        Ok(Node::Map(_)) => {
            let arguments = vec![format!("--config-file={}", path.display())];
            Ok(Invocation { arguments, ..Invocation::default() })
        }
        _ => Err("it is no config file, file of variables or static pod".to_owned()),
    }
}

/// Reads lines such as `ETCD_NAME="a"`. None if there is a line of another form.
fn variables(text: &str) -> Option<Invocation> {
    let mut environment = Environment::new();
    let text = text.replace("\\\n", "");
    let lines = text.lines().map(str::trim);
    for line in lines.filter(|line| !line.is_empty() && !line.starts_with(['#', ';'])) {
        let (name, value) = line.trim_start_matches("export ").split_once('=')?;
        let (name, value) = (name.trim(), value.trim());
        if !name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_') {
            return None;
        }
        let inside = |quote| value.strip_prefix(quote)?.strip_suffix(quote);
        let value = inside('"').or_else(|| inside('\'')).unwrap_or(value);
        environment.insert(name.to_owned(), value.to_owned());
    }
    // Debian's unit passes the first variable as arguments. Units that people write often pass one of the others.
    let lists = ["DAEMON_ARGS", "ETCD_OPTS", "ETCD_ARGS"].map(|name| environment.remove(name));
    let arguments = lists.iter().flatten().flat_map(|list| list.split_whitespace());
    let arguments = arguments.map(str::to_owned).collect();
    Some(Invocation { arguments, environment })
}

fn items<'n>(node: &'n Node, key: &'n str) -> &'n [Node] {
    match node.get_all(key).last() {
        Some(Node::List(items)) => items,
        _ => &[],
    }
}

fn pod(root: &Node) -> Result<Invocation, String> {
    let text = |node: &Node, key| node.get_all(key).last().and_then(Node::as_argument);
    let is_server = |word: String| matches!(word.rsplit('/').next(), Some("etcd" | "etched"));
    let mut containers = root.get_all("spec").flat_map(|spec| items(spec, "containers"));
    let words = |container| items(container, "command").iter().chain(items(container, "args"));
    let container = containers
        .find(|container| {
            words(container).next().and_then(Node::as_argument).is_some_and(is_server)
        })
        .ok_or("it is no pod with a container whose command is etcd")?;
    if !items(container, "envFrom").is_empty() {
        return Err("the variables of envFrom are not in the file".to_owned());
    }
    let mut words: Vec<String> = words(container).skip(1).filter_map(Node::as_argument).collect();
    let mut environment = Environment::new();
    for variable in items(container, "env") {
        let name = text(variable, "name").unwrap_or_default();
        let reference = format!("$({name})");
        let is_used =
            name.starts_with("ETCD_") || words.iter().any(|word| word.contains(&reference));
        if is_used && variable.get_all("valueFrom").next().is_some() {
            return Err(format!("the value of {name} is not in the file"));
        }
        let value = text(variable, "value").unwrap_or_default();
        for word in &mut words {
            *word = word.replace(&reference, &value);
        }
        environment.insert(name, value);
    }
    Ok(Invocation { arguments: words, environment })
}
