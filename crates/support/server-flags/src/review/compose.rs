//! Reads the services of a compose file that run etcd.

use std::path::{Path, PathBuf};

use etched_command_line::go_values::io_reason;

use super::invocation::Invocation;
use super::words::{base_name, is_server};
use super::{variables, words};
use crate::environment::{self, Environment};
use crate::yaml::Node;

const INCOMPLETE_FILE: &str = "some of its services are defined in another file: specify the output of `docker compose config` instead";

pub(super) fn read(path: &Path, root: &Node) -> Result<Vec<Invocation>, String> {
    let Some(Node::Map(services)) = root.get("services") else {
        return Err("its key services has no services".to_owned());
    };
    if root.get("include").is_some()
        || services.values().any(|service| service.get("extends").is_some())
        || ["override.yaml", "override.yml"].iter().any(|end| path.with_extension(end).exists())
    {
        return Err(INCOMPLETE_FILE.to_owned());
    }
    let dir = std::path::absolute(path).map_err(|error| io_reason(&error))?.with_file_name("");
    let mut variables = variables::load_commented(&dir.join(".env"), true)?;
    variables.extend(environment::from_process());
    let project = Project { dir, variables };
    let mut invocations = Vec::new();
    for (name, service) in services.iter().filter(|(_, service)| project.runs_server(service)) {
        let read =
            project.invocation(service).map_err(|reason| format!("service {name}: {reason}"));
        invocations.push(Invocation { service: Some(name.clone()), ..read? });
    }
    if invocations.is_empty() {
        return Err("it has no service whose image or command is etcd".to_owned());
    }
    Ok(invocations)
}

/// The directory of the file, and the variables that Compose substitutes in it.
struct Project {
    dir: PathBuf,
    variables: Environment,
}

impl Project {
    fn text(&self, node: Option<&Node>) -> Result<String, String> {
        let text = node.and_then(Node::as_argument).unwrap_or_default();
        words::substitute(&text, &|name| self.variables.get(name).cloned())
    }

    /// Whether the service runs etcd. Never fails, because unrelated services may use syntax that this module cannot
    /// parse.
    fn runs_server(&self, service: &Node) -> bool {
        let text = |key| {
            let node = service.get(key);
            self.text(node).ok().or_else(|| node?.as_argument()).unwrap_or_default()
        };
        let command = format!("{} {}", text("entrypoint"), text("command")).replace(',', " ");
        let words: Vec<&str> = command.split_whitespace().map(base_name).collect();
        let is_tool = words.iter().any(|word| matches!(*word, "etcdctl" | "etcdutl" | "sleep"))
            && !words.iter().any(|word| is_server(word));
        let is_proxy = words.iter().take(2).any(|word| matches!(*word, "gateway" | "grpc-proxy"));
        let has_image = base_name(&text("image")).split([':', '@']).next().is_some_and(is_server);
        !is_tool && !is_proxy && (has_image || words.first().is_some_and(|word| is_server(word)))
    }

    fn invocation(&self, service: &Node) -> Result<Invocation, String> {
        let mut command = Vec::new();
        for key in ["entrypoint", "command"] {
            command.extend(match service.get(key) {
                Some(Node::List(items)) => items.iter().map(|item| self.text(Some(item))).collect(),
                line => words::split(&self.text(line)?),
            }?);
        }
        // The image's entrypoint supplies the program name.
        if command.first().is_none_or(|word| word.starts_with('-')) {
            command.insert(0, "etcd".to_owned());
        }
        let mut invocation = Invocation::from_command(command, self.environment(service)?)?;
        let mounts = self.bind_mounts(service)?;
        invocation.map_paths(|path| {
            mounts
                .iter()
                .find_map(|(target, source)| Some(source.join(path.strip_prefix(target).ok()?)))
        });
        invocation.mounts = Some(mounts.into_iter().map(|(_, source)| source).collect());
        Ok(invocation)
    }

    fn environment(&self, service: &Node) -> Result<Environment, String> {
        let mut environment = Environment::new();
        for file in service.items("env_file") {
            let path = self.dir.join(self.text(file.get("path").or(Some(file)))?);
            environment.extend(variables::load_commented(
                &path,
                file.get("required") == Some(&Node::Bool(false)),
            )?);
        }
        let inherited = |name: &String| Some((name.clone(), self.variables.get(name)?.clone()));
        for item in service.items("environment") {
            let Node::Map(entries) = item else {
                let text = self.text(Some(item))?;
                environment.extend(words::assignment(&text).or_else(|| inherited(&text)));
                continue;
            };
            for (name, value) in entries {
                environment.extend(match value {
                    Node::Null => inherited(name),
                    value => Some((name.clone(), self.text(Some(value))?)),
                });
            }
        }
        Ok(environment)
    }

    /// Returns the bind mounts, which map container paths to host paths. A nested mount precedes the one that contains
    /// it.
    fn bind_mounts(&self, service: &Node) -> Result<Vec<(PathBuf, PathBuf)>, String> {
        let mut mounts = Vec::new();
        for volume in service.items("volumes") {
            let text = match volume.get("target") {
                None => self.text(Some(volume))?,
                target => format!("{}:{}", self.text(volume.get("source"))?, self.text(target)?),
            };
            if let [source, target, ..] = text.split(':').collect::<Vec<_>>()[..]
                && source.starts_with(['.', '/'])
            {
                mounts.push((PathBuf::from(target), self.dir.join(source).components().collect()));
            }
        }
        mounts.sort();
        mounts.reverse();
        Ok(mounts)
    }
}
