# Runs its arguments, a build for Windows. It succeeds if the build fails with one error, which says what to use instead.
said=$("$@" 2>&1)
errors=$(printf '%s\n' "$said" | grep -E '(^|: )error(\[|:)' | grep -v '^error: could not compile')
if [ "$(printf '%s\n' "$errors" | wc -l)" -eq 1 ] && printf '%s\n' "$errors" | grep 'use WSL 2 or the container image'; then
    echo '1 passed, 0 failed'
else
    printf 'FAIL the build for Windows must end with one error, which points to WSL\n%s\n' "$said"
    exit 1
fi
