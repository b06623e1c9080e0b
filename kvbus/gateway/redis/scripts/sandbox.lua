-- Builds the globals of one script and runs it. Returns an outcome, a value and the line of an error.
--
-- The Lua state is discarded afterwards, so the read-only tables only reproduce Redis's errors. The script is confined
-- because it cannot refer to the real globals, to the debug library or to `serve`, and cannot load bytecode.

local serve, answer, source, keys, arguments, seed = ...

-- A script may change the library tables, so this file uses only these references after the script has started.
local error, loadstring, pcall, rawget, select, setfenv, setmetatable, tonumber, tostring, type =
  error, loadstring, pcall, rawget, select, setfenv, setmetatable, tonumber, tostring, type
local byte, find, gsub = string.byte, string.find, string.gsub
local getinfo, sethook = debug.getinfo, debug.sethook
local resume, status = coroutine.resume, coroutine.status

local INSTRUCTIONS_PER_CHECK = 100000
local READ_ONLY = "Attempt to modify a readonly table"
local environment, thread

local function fail()
  error("the script was stopped", 0)
end

local function ask(...)
  local is_served = pcall(serve, ...)
  if not is_served then
    -- The error value could be a Python object.
    error("stack overflow", 0)
  elseif answer[1] == "stop" then
    -- Every further instruction fails, so pcall cannot keep the script running.
    sethook(thread, fail, "", 1)
    fail()
  elseif answer[1] == "raise" then
    error(answer[2], 0)
  end
  return answer[2]
end

local function refuse_change()
  error(READ_ONLY, 2)
end

local protected = {}
local shown_metatable = setmetatable({}, { __newindex = refuse_change, __metatable = false })

local function read_only(contents)
  local proxy = setmetatable({}, { __index = contents, __newindex = refuse_change, __metatable = shown_metatable })
  protected[proxy] = true
  return proxy
end

local function compile(text, name)
  if byte(text, 1) == 27 then
    return nil, "bytecode is not allowed"
  end
  local chunk, problem = loadstring(text, name)
  return chunk and setfenv(chunk, environment), problem
end

local function error_text(value)
  return type(value) == "table" and type(rawget(value, "err")) == "string" and rawget(value, "err")
end

local function is_one_string(...)
  return select("#", ...) == 1 and type((...)) == "string"
end

local redis = {
  LOG_DEBUG = 0, LOG_VERBOSE = 1, LOG_NOTICE = 2, LOG_WARNING = 3,
  REPL_NONE = 0, REPL_AOF = 1, REPL_REPLICA = 2, REPL_SLAVE = 2, REPL_ALL = 3,
  REDIS_VERSION = "7.0.0", REDIS_VERSION_NUM = 0x070000,
}

-- The arguments are passed as a table, because a C function can have only 8,000.
local function run_command(...)
  return ask("command", { ... }, select("#", ...))
end
redis.pcall = run_command

function redis.call(...)
  local reply = run_command(...)
  if error_text(reply) then
    error(reply)
  end
  return reply
end

function redis.error_reply(...)
  if not is_one_string(...) then
    return { err = "ERR wrong number or type of arguments" }
  end
  local text = gsub(..., "^%-", "")
  return { err = find(text, " ", 1, true) and text or "ERR " .. text }
end

function redis.status_reply(...)
  return is_one_string(...) and { ok = (...) } or { err = "ERR wrong number or type of arguments" }
end

function redis.sha1hex(...)
  if select("#", ...) ~= 1 then
    error({ err = "ERR wrong number of arguments" })
  end
  local text = ...
  return ask("sha1hex", (type(text) == "string" or type(text) == "number") and tostring(text) or "")
end

function redis.setresp(version)
  version = tonumber(version)
  if version ~= 2 and version ~= 3 then
    error({ err = "ERR RESP version must be 2 or 3." })
  end
  ask("setresp", version)
end

-- The gateway's log never contains keys or values.
function redis.log() end

function redis.replicate_commands()
  return true
end

function redis.set_repl(flags)
  if flags ~= redis.REPL_ALL then
    error({ err = "ERR Invalid replication flags. kvbus replicates every write, so use REPL_ALL." })
  end
end

local cjson = { null = newproxy() }
local json = {
  encode_max_depth = 1000, decode_max_depth = 1000, encode_invalid_numbers = false, encode_keep_buffer = true,
}

for name, default in pairs(json) do
  cjson[name] = function(value)
    if type(value) == type(default) then
      json[name] = value
    elseif value ~= nil then
      error("bad argument #1 to '" .. name .. "' (" .. type(default) .. " expected)", 2)
    end
    return json[name]
  end
end

function cjson.encode(...)
  if select("#", ...) ~= 1 then
    error("bad argument #1 to 'encode' (expected 1 argument)", 2)
  end
  return ask("encode", (...), json.encode_max_depth, json.encode_invalid_numbers)
end

function cjson.decode(text)
  if type(text) ~= "string" and type(text) ~= "number" then
    error("bad argument #1 to 'decode' (string expected, got " .. type(text) .. ")", 2)
  end
  return ask("decode", tostring(text), json.decode_max_depth, cjson.null)
end

-- As in Redis 7, pcall returns the error of a command as a string.
local function with_error_as_text(is_ok, ...)
  if is_ok then
    return true, ...
  end
  return false, error_text((...)) or (...)
end

local globals = {
  KEYS = keys, ARGV = arguments, _VERSION = _VERSION,
  redis = read_only(redis), cjson = read_only(cjson),
  coroutine = coroutine, math = math, string = string, table = table, os = { clock = os.clock },
  assert = assert, collectgarbage = collectgarbage, error = error, gcinfo = gcinfo, getmetatable = getmetatable,
  ipairs = ipairs, next = next, pairs = pairs, rawequal = rawequal, rawget = rawget, rawset = rawset, select = select,
  tonumber = tonumber, tostring = tostring, type = type, unpack = unpack, xpcall = xpcall,
}
globals.server = globals.redis

function globals.pcall(...)
  return with_error_as_text(pcall(...))
end

function globals.loadstring(text, name)
  return compile(text, name)
end

function globals.setmetatable(target, metatable)
  if protected[target] then
    error(READ_ONLY, 2)
  end
  return setmetatable(target, metatable)
end

local MISSING_LIBRARIES = { bit = true, cmsgpack = true, struct = true }
environment = read_only(setmetatable(globals, {
  __index = function(_, name)
    local hint = MISSING_LIBRARIES[name] and "; " .. ask("refuse_library", name) or ""
    error("Script attempted to access nonexistent global variable '" .. tostring(name) .. "'" .. hint, 2)
  end,
}))
globals._G = environment

serve("start")
local script, problem = compile(source, "@user_script")
serve("finish")
if not script then
  return "invalid", problem, 0
elseif not keys then
  return "compiled", nil, 0
end

math.randomseed(seed)
thread = coroutine.create(script)
sethook(thread, function() ask("check") end, "", INSTRUCTIONS_PER_CHECK)

-- Even a script that obtained the real globals would find nothing in them.
local real_globals = _G
for name in pairs(real_globals) do
  real_globals[name] = nil
end

serve("start")
local is_ok, value = resume(thread)
serve("finish")
if is_ok and status(thread) == "dead" then
  return "returned", value, 0
elseif is_ok then
  value = "attempt to yield from outside a coroutine"
end
for level = 0, 20 do
  local frame = getinfo(thread, level, "Sl")
  if frame and frame.source == "@user_script" then
    return "failed", value, frame.currentline
  end
end
return "failed", value, 0
