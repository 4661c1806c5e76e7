# Runs the given Windows build command, and checks that it fails with a single error that names the alternatives.
output=$("$@" 2>&1)
errors=$(printf '%s\n' "$output" | grep -E '(^|: )error(\[|:)' | grep -v '^error: could not compile')
if [ "$(printf '%s\n' "$errors" | wc -l)" -eq 1 ] && printf '%s\n' "$errors" | grep 'use WSL 2 or the container image'; then
    echo '1 passed, 0 failed'
else
    printf 'FAIL the Windows build must fail with a single error that points to WSL\n%s\n' "$output"
    exit 1
fi
