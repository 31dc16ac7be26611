#!/usr/bin/env bash
# `make up-kubernetes`: applies an overlay with the settings from the environment, uploads the project, follows the run,
# and downloads the files that it has written. Usage: up.sh OVERLAY NAMESPACE. See docs/guides/clusters.md.
set -eo pipefail
manifests=$(cd "$(dirname "$0")" && pwd)
. "$manifests/../settings.sh"
overlay=$1
namespace=$2

kube() { kubectl --namespace "$namespace" "$@"; }
on_server() { kube exec loscar-server-0 -- "$@"; }

# Waits for a moment, and fails if a pod cannot run and so cannot report its own failure.
poll() {
    sleep 2
    pods=$(kube get pods --selector app.kubernetes.io/name=loscar 2>&1) || return 0
    failed=$(kube get job "${workers[@]}" --output 'jsonpath={.items[*].status.failedIndexes}') || return 0
    [[ -z $failed && ! $pods =~ ImagePullBackOff|InvalidImageName|CrashLoopBackOff ]] || fail "a pod cannot run:"$'\n'"$pods"
}

[ -d "$manifests/overlays/$overlay" ] || fail "OVERLAY must be one of: $(cd "$manifests/overlays" && echo *)"
reject_unused_settings '^NAME=' "$manifests/base/options.env"
require_project_for_command
resolve_project runs/kubernetes
export LOSCAR_RUN_NAME=${LOSCAR_RUN_NAME:-run-$(date +%Y%m%d-%H%M%S)} LOSCAR_AWAITS_UPLOAD=yes LOSCAR_IDLE_WHEN_FAILED=yes
run_dir=.loscar/$LOSCAR_RUN_NAME
workers=(--selector app.kubernetes.io/component=worker)

scratch=$(mktemp -d)
trap 'rm -rf "$scratch"; kill "$follower" 2>/dev/null || true' EXIT
cp -R "$manifests" "$scratch/manifests"
env | grep '^LOSCAR_.*=.' | grep -vE '^LOSCAR_(PROJECT|JOIN|TOKEN|DATA_DIR|RELAY)=' >"$scratch/settings.env"
cat >"$scratch/kustomization.yaml" <<END
resources: [manifests/overlays/$overlay]
configMapGenerator: [{name: loscar-options, behavior: merge, envs: [settings.env]}]
END

kubectl get namespace "$namespace" >/dev/null 2>&1 || kubectl create namespace "$namespace"
kube get secret loscar-token >/dev/null 2>&1 ||
    openssl rand -hex 32 | kube create secret generic loscar-token --from-file=token=/dev/stdin
# With unchanged settings, only follow the run, even if it has been scaled since.
checksum=$(kubectl kustomize "$scratch" | cksum)
applied=$(kube get job,statefulset "${workers[@]}" --output 'jsonpath={.items[*].metadata.annotations.checksum}')
if [ "$checksum" != "$applied" ]; then
    on_server rm -f .loscar/{uploaded,failed} "$run_dir"/{files,environment} 2>/dev/null || true
    kube delete job,statefulset --selector app.kubernetes.io/name=loscar --cascade=foreground >/dev/null
    kube apply -k "$scratch" >/dev/null
    kube annotate job,statefulset "${workers[@]}" "checksum=$checksum" >/dev/null
fi
echo "Starting $LOSCAR_RUN_NAME. If this takes long, see: kubectl --namespace $namespace get pods"
until on_server test -d .loscar 2>/dev/null; do poll; done
if ! on_server test -e .loscar/uploaded 2>/dev/null; then
    (cd "$LOSCAR_PROJECT" && find . -mindepth 1 -maxdepth 1 ! -name .loscar ! -name .git ! -name .venv ! -name venv -print0 |
        tar -cf - --null -T -) | kube exec --stdin loscar-server-0 -- sh -c 'tar -x && touch .loscar/uploaded'
fi
echo "Dashboard: http://127.0.0.1:8080/#token=$(on_server cat /etc/loscar/token)"
echo "    after: kubectl --namespace $namespace port-forward loscar-server-0 8080"

trap 'echo; echo "The run continues. To follow it, repeat the command with LOSCAR_RUN_NAME=$LOSCAR_RUN_NAME"; exit 130' INT
until status=$(on_server sh -c "cat .loscar/failed || { test -e $run_dir/report.html && cat $run_dir/done; }" 2>/dev/null); do
    if ! kill -0 "$follower" 2>/dev/null; then
        pod=$(kube get pods "${workers[@]}" --field-selector status.phase=Running --output name | grep worker-0 || true)
        if [ -n "$pod" ]; then
            kubectl --namespace "$namespace" logs --follow "$pod" &
            follower=$!
        fi
    fi
    poll
done
if [ -n "$status" ]; then
    kube logs --selector app.kubernetes.io/name=loscar --prefix --tail 5 >&2 || true
    kube delete job,statefulset "${workers[@]}" --cascade=foreground >/dev/null
    echo "loscar: a pod has failed, so the workers were deleted. Correct the cause and repeat the command." >&2
    exit "$status"
fi
on_server sh -c "{ find . -name .loscar -prune -o ! -type d -cnewer .loscar/uploaded -print0;
    find $run_dir -maxdepth 1 -type f ! -name '*.part' -print0; } | tar -c --null -T -" | tar -xf - -C "$LOSCAR_PROJECT"
echo "Report: $LOSCAR_PROJECT/$run_dir/report.html"
