//! A unity build of RocksDB, from the sources in the crate librocksdb-sys.
//!
//! That crate compiles 343 files one by one, and each parses the same headers again. Here dozens of files form one
//! translation unit, which takes a quarter of the CPU time. The library is optimised if the profile is. All builds in a
//! target directory share it, whatever their packages and features, unless their compilers or flags differ.

use std::error::Error;
use std::fs::{self, File};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::path::{Path, PathBuf};
use std::{env, io};

/// The value of `ROCKSDB_LIB_DIR` with which `.cargo/config.toml` selects this build.
const UNITY_BUILD: &str = "/compiled-by-hearth-rocksdb";
/// With this many files, a compiler needs up to 1.5 GB of memory.
const FILES_PER_UNIT: usize = 58;
/// The definitions of librocksdb-sys on Linux.
const DEFINITIONS: &[&str] = &[
    "NDEBUG",
    "HAVE_ALIGNED_NEW",
    "HAVE_UINT128_EXTENSION",
    "OS_LINUX",
    "ROCKSDB_PLATFORM_POSIX",
    "ROCKSDB_LIB_IO_POSIX",
    "ROCKSDB_SCHED_GETCPU_PRESENT",
    "ROCKSDB_AUXV_GETAUXVAL_PRESENT",
    "ROCKSDB_FALLOCATE_PRESENT",
    "ROCKSDB_RANGESYNC_PRESENT",
];

fn main() -> Result<(), Box<dyn Error>> {
    for variable in ["ROCKSDB_LIB_DIR", "CXX", "CXXFLAGS"] {
        println!("cargo::rerun-if-env-changed={variable}");
    }
    if env::var("ROCKSDB_LIB_DIR").as_deref() != Ok(UNITY_BUILD) {
        // librocksdb-sys has compiled the library itself, or links that of the user.
        return Ok(());
    }

    let sources = PathBuf::from(env::var("DEP_ROCKSDB_CARGO_MANIFEST_DIR")?);
    let mut build = configure(&sources)?;
    let folder = library_folder(&build)?;
    fs::create_dir_all(&folder)?;
    // Builds with different profiles can run at the same time.
    let lock = File::create(folder.join("lock"))?;
    lock.lock()?;

    let library = folder.join("librocksdb.a");
    if !library.exists() {
        // The library is renamed into place, so that an interrupted build leaves no part of it.
        let draft = folder.join("draft");
        fs::create_dir_all(&draft)?;
        build.files(write_units(&sources, &draft)?).file(sources.join("build_version.cc"));
        build.out_dir(&draft).try_compile("rocksdb")?;
        fs::rename(draft.join("librocksdb.a"), &library)?;
        fs::remove_dir_all(draft)?;
    }
    // librocksdb-sys passes -lrocksdb, for which Zig accepts only a .so file. This linker script refers it to the archive.
    let script = folder.join("librocksdb.so");
    if !script.exists() {
        fs::write(script, "INPUT(librocksdb.a)\n")?;
    }
    // The linker searches this directory before the system directories.
    println!("cargo::rustc-link-search=native={}", folder.display());
    Ok(())
}

/// Returns the compiler and its flags for the current target and profile.
fn configure(sources: &Path) -> Result<cc::Build, env::VarError> {
    let mut build = cc::Build::new();
    // librocksdb-sys has already named the libraries to link.
    build.cargo_metadata(false);
    build.cpp(true).std("c++20").debug(false).warnings(false).flags(["-g0", "-include", "cstdint"]);
    build.include(sources.join("rocksdb/include")).include(sources.join("rocksdb")).include(sources);
    for name in DEFINITIONS {
        build.define(name, None);
    }

    if env::var("OPT_LEVEL")? == "0" {
        // This level compiles as quickly as level 0. GCC then cannot inline what xxHash marks as always_inline.
        build.opt_level_str("g").define("XXH_NO_INLINE_HINTS", "1");
    } else {
        // Level 2 takes half as long again to compile, and makes neither durable puts nor the recovery measurably faster.
        build.opt_level(1);
    }
    Ok(build)
}

/// Returns the library directory for this compiler and these flags. The flags include the RocksDB version.
fn library_folder(build: &cc::Build) -> Result<PathBuf, Box<dyn Error>> {
    let compiler = build.try_get_compiler()?;
    let version = compiler.to_command().arg("--version").output()?.stdout;
    let mut hasher = DefaultHasher::new();
    (env::var("TARGET")?, compiler.path(), compiler.args(), version).hash(&mut hasher);

    // OUT_DIR is below TARGET/PROFILE/build.
    let out_dir = PathBuf::from(env::var("OUT_DIR")?);
    let target_dir = out_dir.ancestors().skip_while(|folder| !folder.ends_with("build")).nth(2);
    let target_dir = target_dir.unwrap_or(&out_dir);
    Ok(target_dir.join("rocksdb").join(format!("{:016x}", hasher.finish())))
}

/// Writes the translation units into `folder`, and returns their paths.
fn write_units(sources: &Path, folder: &Path) -> io::Result<Vec<PathBuf>> {
    let list = fs::read_to_string(sources.join("rocksdb_lib_sources.txt"))?;
    // The crate contains its own build_version.cc.
    let files: Vec<&str> = list.split_whitespace().filter(|file| *file != "util/build_version.cc").collect();

    let mut units = Vec::new();
    for (index, unit_files) in files.chunks(FILES_PER_UNIT).enumerate() {
        let includes: String = unit_files.iter().map(|file| format!("#include \"{file}\"\n")).collect();
        let unit = folder.join(format!("unit{index}.cc"));
        fs::write(&unit, includes)?;
        units.push(unit);
    }
    Ok(units)
}
