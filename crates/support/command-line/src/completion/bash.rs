//! The completion script for bash 3.2 and later.

use super::{Tool, ValueHint, case_pattern};
use crate::cobra::FlagSpec;

/// The fixed start of the script, which works out the context of the word being completed.
const BEGIN: &str = r#"# bash completion for @TOOL@. To load it: source <(@TOOL@ completion bash)
_@TOOL@() {
    local word="${COMP_WORDS[COMP_CWORD]}" flag="" at="" words="" flags="" file="" place IFS=$'\n'
    COMPREPLY=()
    for (( place = 1; place < COMP_CWORD; place++ )); do
        if [[ -n $flag ]]; then
            # bash makes --flag=value three words.
            [[ ${COMP_WORDS[place]} == "=" ]] || flag=""
            continue
        fi
        case "${COMP_WORDS[place]}" in
            @VALUED@) flag="${COMP_WORDS[place]}" ;;
            -*) ;;
            *)
                case "${at:+$at }${COMP_WORDS[place]}" in
                    @PLACES@) at="${at:+$at }${COMP_WORDS[place]}" ;;
                esac
                ;;
        esac
    done
    [[ $word == "=" ]] && word=""
    case "$flag" in
        "") ;;
        @FOLDERS@)
            compopt -o filenames 2>/dev/null
            COMPREPLY=( $(compgen -d -- "$word") )
            return
            ;;
        @FILES@)
            compopt -o filenames 2>/dev/null
            COMPREPLY=( $(compgen -f -- "$word") )
            return
            ;;
@CHOICES@        *) return ;;
    esac
    case "$at" in
"#;
const END: &str = r#"    esac
    if [[ $word == -* ]]; then
        COMPREPLY=( $(compgen -W "$flags" -- "$word") )
    elif [[ -n $file ]]; then
        compopt -o filenames 2>/dev/null
        COMPREPLY=( $(compgen -f -- "$word") )
    else
        COMPREPLY=( $(compgen -W "$words" -- "$word") )
    fi
}
complete -F _@TOOL@ @TOOL@
"#;

pub(super) fn script(tool: &Tool) -> String {
    let commands: Vec<String> = tool.commands().iter().map(|path| format!("\"{path}\"")).collect();
    let choices = tool.choices().into_iter().map(|(flags, words)| {
        let words = words.join("\\n");
        format!(
            "        {}) COMPREPLY=( $(compgen -W $'{words}' -- \"$word\") ); return ;;\n",
            case_pattern(&flags)
        )
    });
    let mut script = BEGIN
        .replace("@VALUED@", &case_pattern(&tool.flags_with(|value| value != ValueHint::Nothing)))
        .replace("@PLACES@", &case_pattern(&commands))
        .replace(
            "@FOLDERS@",
            &case_pattern(&tool.flags_with(|value| value == ValueHint::Directory)),
        )
        .replace("@FILES@", &case_pattern(&tool.flags_with(|value| value == ValueHint::File)))
        .replace("@CHOICES@", &choices.collect::<String>());
    for context in &tool.contexts {
        let words: Vec<&str> = context.words.iter().map(|(word, _)| *word).collect();
        let (long, short): (Vec<String>, Vec<String>) = context
            .flags
            .iter()
            .flat_map(FlagSpec::spellings)
            .partition(|name| name.starts_with("--"));
        script += &format!(
            "        \"{}\") words=$'{}' flags=$'{}' file=\"{}\" ;;\n",
            context.command_path,
            words.join("\\n"),
            [long, short].concat().join("\\n"),
            if context.takes_file { "yes" } else { "" },
        );
    }
    (script + END).replace("@TOOL@", tool.name)
}
