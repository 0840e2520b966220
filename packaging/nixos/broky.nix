# A broky node, and the tools pubmsg and submsg, on NixOS.
#
#   imports = [ ./broky.nix ];
#   services.broky = { enable = true; package = broky; topics = [ "news" "weather" ]; };
#
# For each topic, the named pipe /run/baf/TOPIC takes lines from any program. docs/tools/pubmsg.md describes the tools.
{ config, lib, pkgs, ... }:

let
  inherit (lib) mkEnableOption mkIf mkOption types;
  cfg = config.services.broky;
  broky = "${cfg.package}/bin/broky";

  # The test topic always exists, as with the original.
  topics = lib.unique ([ "baf-test" ] ++ cfg.topics);
  topicList = pkgs.writeText "broky-topics" (lib.concatMapStrings (topic: topic + "\n") topics);

  # Settings of pubmsg and submsg, for users and for the services below.
  toolSettings = {
    BROKY_SERVER = lib.concatStringsSep "," cfg.servers;
  } // lib.optionalAttrs (cfg.topics != [ ]) {
    BROKY_TOPICS = "${topicList}";
  } // lib.optionalAttrs (cfg.bufferSize != null) {
    BROKY_BUFFER_SIZE = toString cfg.bufferSize;
  };

  tools = pkgs.runCommand "broky-tools" { } ''
    mkdir -p $out/bin
    for tool in pubmsg submsg; do ln -s ${broky} $out/bin/$tool; done
  '';

  hardening = {
    DynamicUser = true;
    NoNewPrivileges = true;
    CapabilityBoundingSet = "";
    ProtectSystem = "strict";
    ProtectHome = true;
    PrivateDevices = true;
    ProtectKernelModules = true;
    ProtectKernelTunables = true;
    ProtectControlGroups = true;
    RestrictSUIDSGID = true;
    LockPersonality = true;
    MemoryDenyWriteExecute = true;
    RestrictAddressFamilies = [ "AF_INET" "AF_INET6" "AF_NETLINK" "AF_UNIX" ];
    SystemCallArchitectures = "native";
  };
in
{
  options.services.broky = {
    enable = mkEnableOption "the tools pubmsg and submsg, and a broky node";

    package = mkOption {
      type = types.package;
      description = "The package with bin/broky.";
    };

    topics = mkOption {
      type = types.listOf (types.strMatching "[A-Za-z0-9._-]+");
      default = [ ];
      description = ''
        The topics of pubmsg and submsg. Each gets the named pipe /run/baf/TOPIC. With an empty list, every topic exists,
        and only baf-test has a pipe.
      '';
    };

    bufferSize = mkOption {
      type = types.nullOr types.ints.positive;
      default = null;
      example = 16384;
      description = ''
        When the reader of submsg is more than this many bytes behind, submsg skips to the newest lines. With null, the
        nodes keep the lines while their memory lasts.
      '';
    };

    servers = mkOption {
      type = types.nonEmptyListOf types.str;
      default = [ "127.0.0.1:7400" ];
      description = "The nodes that the tools connect to, as host:port.";
    };

    node = {
      enable = mkOption {
        type = types.bool;
        default = true;
        description = "Whether this machine runs a node. Without one, set `servers` to the nodes of other machines.";
      };

      name = mkOption {
        type = types.str;
        default = config.networking.hostName;
        defaultText = lib.literalExpression "config.networking.hostName";
        description = "The name of the node. It must stay the same across restarts.";
      };

      listen = mkOption {
        type = types.str;
        default = "127.0.0.1:7400";
        description = "Where clients connect.";
      };

      peerListen = mkOption {
        type = types.str;
        default = "127.0.0.1:7401";
        description = "Where other nodes connect.";
      };

      join = mkOption {
        type = types.listOf types.str;
        default = [ ];
        example = [ "10.0.0.1:7401" "10.0.0.2:7401" "10.0.0.3:7401" ];
        description = "Peer addresses of the nodes of the cluster. With an empty list, the node runs alone.";
      };

      expect = mkOption {
        type = types.nullOr types.ints.positive;
        default = null;
        description = "The number of nodes that found the cluster.";
      };

      memory = mkOption {
        type = types.nullOr types.str;
        default = null;
        example = "8GiB";
        description = "Memory for messages. With null, broky chooses it.";
      };

      settings = mkOption {
        type = types.attrsOf types.str;
        default = { };
        example = { BROKY_INSECURE = "true"; };
        description = ''
          Further settings of `broky serve`, as BROKY_* variables. The node saves its data when it stops, unless
          BROKY_SAVE_ON_STOP is "false".
        '';
      };
    };
  };

  config = mkIf cfg.enable {
    environment.systemPackages = [ cfg.package tools ];
    environment.variables = toolSettings;

    systemd.services = {
      broky = mkIf cfg.node.enable {
        description = "broky, a clustered, in-memory push/subscribe broker";
        wantedBy = [ "multi-user.target" ];
        after = [ "network-online.target" ];
        wants = [ "network-online.target" ];
        startLimitIntervalSec = 0;
        # When a deployment restarts all nodes together, the cluster stops serving. Restart one at a time: docs/upgrades.md.
        restartIfChanged = lib.mkDefault false;
        environment = {
          BROKY_NAME = cfg.node.name;
          BROKY_LISTEN = cfg.node.listen;
          BROKY_PEER_LISTEN = cfg.node.peerListen;
          BROKY_DATA_DIR = "%S/broky";
        } // lib.optionalAttrs (cfg.node.join != [ ]) {
          BROKY_JOIN = lib.concatStringsSep "," cfg.node.join;
        } // lib.optionalAttrs (cfg.node.expect != null) {
          BROKY_EXPECT = toString cfg.node.expect;
        } // lib.optionalAttrs (cfg.node.memory != null) {
          BROKY_MEMORY = cfg.node.memory;
        } // cfg.node.settings;
        serviceConfig = hardening // {
          Type = "exec";
          ExecStart = "${broky} serve";
          StateDirectory = "broky";
          StateDirectoryMode = "0700";
          Restart = "on-failure";
          RestartSec = 1;
          # Another start does not help after these exit codes: usage, replaced or removed node, configuration.
          RestartPreventExitStatus = "2 77 78";
          # Enough to save 14 GiB at 50 MiB/s.
          TimeoutStopSec = 300;
          LimitNOFILE = 1048576;
          OOMScoreAdjust = -500;
        };
      };

      "pubmsg@" = {
        description = "Publisher of the topic %i";
        after = [ "network-online.target" "broky.service" ];
        wants = [ "network-online.target" ];
        startLimitIntervalSec = 0;
        environment = toolSettings;
        serviceConfig = hardening // {
          Type = "exec";
          ExecStart = "${broky} pubmsg %i --wait 1d";
          StandardInput = "socket";
          StandardOutput = "journal";
          StandardError = "journal";
          Restart = "on-failure";
          RestartSec = 1;
          RestartPreventExitStatus = 2;
        };
      };
    };

    # One pipe for each topic. The file mode decides which local users can publish.
    systemd.sockets = lib.listToAttrs (map (topic: lib.nameValuePair "pubmsg@${topic}" {
      wantedBy = [ "sockets.target" ];
      socketConfig = {
        ListenFIFO = "/run/baf/${topic}";
        DirectoryMode = "0755";
        SocketMode = "0666";
        RemoveOnStop = true;
      };
    }) topics);
  };
}
