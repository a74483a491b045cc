# What ./quickstart and ./check share: Debian packages, the virtual environment, and the build.
# Sourced by bash in the repository root.

build_packages=(
  g++ cmake ninja-build ccache git python3-dev python3-venv
  libcli11-dev libtomlplusplus-dev nlohmann-json3-dev libfmt-dev zlib1g-dev libpng-dev libjpeg-dev
  libssl-dev libeigen3-dev libmetis-dev dataset-fashion-mnist wordnet-base
)
check_packages=(
  libopenmpi-dev libxgboost-dev libgtest-dev libgmock-dev libbenchmark-dev clang-format chromium
  libtcmalloc-minimal4 tcsh
)
# The launchers of ./check --full. Debian starts a service for most of these.
launcher_packages=(openmpi-bin iproute2 openssh-client openssh-server slurmctld slurmd slurm-client munge)

packages_log=build/packages.log

# logged_install COMMAND...: adds an installer's output to the log, and shows its end if it fails.
logged_install() {
  mkdir -p build
  if ! "$@" >> "$packages_log" 2>&1; then
    tail -n 30 "$packages_log" >&2
    echo "The whole log: $packages_log" >&2
    return 1
  fi
}

# Installs those of the named packages that are missing. Asks nothing; does nothing when all are here.
install_packages() {
  if ! command -v dpkg-query > /dev/null; then
    echo "This is no Debian system: assuming that the equivalents of these are installed: $*"
    return
  fi
  local missing=() package sudo=()
  for package in "$@"; do
    # A package may be listed for several architectures.
    if [[ $(dpkg-query -W -f='(${db:Status-Status})' "$package" 2> /dev/null) != *'(installed)'* ]]; then
      missing+=("$package")
    fi
  done
  if ((${#missing[@]} == 0)); then
    return
  fi
  if ((EUID != 0)); then
    if ! command -v sudo > /dev/null; then
      echo "Missing packages. As root: apt-get install ${missing[*]}" >&2
      return 1
    fi
    sudo=(sudo)
  fi
  echo "Installing ${missing[*]}"
  logged_install "${sudo[@]}" apt-get -qq update &&
    logged_install "${sudo[@]}" env DEBIAN_FRONTEND=noninteractive \
      apt-get -qq install --yes --no-install-recommends "${missing[@]}"
}

# As many as there are processors, but one for each 2 GB of memory at most: what a source that
# includes much of libtorch needs.
num_build_jobs() {
  awk -v cpus="$(nproc)" '/^MemTotal/ {
    jobs = int($2 / 2e6); if (jobs > cpus) jobs = cpus; print jobs < 1 ? 1 : jobs
  }' /proc/meminfo
}

# in_background COMMAND...: starts the command in a process group of its own, which is stopped if this
# script ends before wait_for_background.
in_background() {
  set -m
  "$@" < /dev/null &
  background=$!
  set +m
  trap 'kill -- "-$background" 2> /dev/null || true' EXIT
}

wait_for_background() {
  wait "$background"
  trap - EXIT
}

# install_requirements FILE [PYTHON]: makes .venv if there is none, installs FILE into it, and activates it.
install_requirements() {
  [[ -x .venv/bin/pip ]] || "${2:-python3}" -m venv .venv
  source .venv/bin/activate
  logged_install pip install --disable-pip-version-check --no-compile -r "$1"
}

# logged_build COMMAND...: runs a build of build/release and shows its progress, or its log if it fails.
logged_build() (
  set -o pipefail
  log=build/install.log jobs=$(num_build_jobs)
  mkdir -p build
  if ! CMAKE_BUILD_PARALLEL_LEVEL=$jobs NINJA_STATUS='[%f/%t] ' "$@" 2>&1 | tee "$log" |
    python3 scripts/build_progress.py build/release "$jobs"; then
    tail -n 100 "$log"
    echo "The whole log: $log"
    return 1
  fi
)

# build_without_torch TARGET [NAME=VALUE...]: compiles what it can before PyTorch is installed. The later
# build reuses every object, so it must have the same options.
build_without_torch() {
  local target=$1
  shift
  cmake --preset release -DMILLRACE_TORCH=OFF "${@/#/-D}" && cmake --build build/release --target "$target"
}

# install_millrace [NAME=VALUE...]: builds in build/release with these CMake options, and installs the
# package into .venv. With methods=OFF or tools=OFF before it, leaves out that folder.
install_millrace() {
  # The folder may be configured without these.
  set -- MILLRACE_TORCH=ON "MILLRACE_METHODS=${methods:-ON}" "MILLRACE_TOOLS=${tools:-ON}" "$@"
  logged_build pip install --verbose --disable-pip-version-check --no-build-isolation --no-deps \
    --config-settings=build-dir=build/release "${@/#/--config-settings=cmake.define.}" .
}
