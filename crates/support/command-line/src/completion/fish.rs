//! The completion script for fish 3.0 and later.

use super::{Tool, ValueHint};

const BEGIN: &str = r#"# fish completion for @TOOL@. To load it: @TOOL@ completion fish | source
function __@TOOL@_at
    set -l at
    set -l valued 0
    set -l words (commandline -opc)
    for word in $words[2..-1]
        if test $valued = 1
            set valued 0
            continue
        end
        switch $word
            case @VALUED@
                set valued 1
            case '-*'
            case '*'
                if contains -- (string join ' ' $at $word) @PLACES@
                    set at $at $word
                end
        end
    end
    test "$at" = "$argv"
end
complete -c @TOOL@ -f
"#;

pub(super) fn script(tool: &Tool) -> String {
    let commands: Vec<String> = tool.commands().iter().map(|path| quoted(path)).collect();
    let mut script = BEGIN
        .replace("@VALUED@", &tool.flags_with(|value| value != ValueHint::Nothing).join(" "))
        .replace("@PLACES@", &commands.join(" "));
    for context in &tool.contexts {
        let condition = quoted(&format!("__@TOOL@_at {}", context.command_path));
        let prefix = format!("complete -c @TOOL@ -n {condition}");
        if context.takes_file {
            script += &format!("{prefix} -F\n");
        }
        for (word, about) in &context.words {
            script += &format!("{prefix} -a {word} -d {}\n", quoted(about));
        }
        for flag in &context.flags {
            let short = flag.short.map(|short| format!(" -s {short}")).unwrap_or_default();
            let value = match (tool.value_hint)(flag) {
                ValueHint::Nothing => String::new(),
                ValueHint::Directory => " -x -a '(__fish_complete_directories)'".to_owned(),
                ValueHint::File => " -r -F".to_owned(),
                ValueHint::Choices(words) => format!(" -x -a {}", quoted(&words.join(" "))),
                ValueHint::Any => " -x".to_owned(),
            };
            script +=
                &format!("{prefix} -l {}{short}{value} -d {}\n", flag.name, quoted(flag.help));
        }
    }
    script.replace("@TOOL@", tool.name)
}

fn quoted(text: &str) -> String {
    format!("'{}'", text.trim_end().replace('\\', "\\\\").replace('\'', "\\'"))
}
